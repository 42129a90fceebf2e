// Draws the variables of all nodes, on the page and in the replay. Single values are the columns of the table of nodes.
// Each collection is a grid below it, with a row for each node and a column for each index or key.

import { ensure, findMostCommon } from "./variables.js";
import { brief, listFields, showTime } from "./model.js";
import { byId, colorOfTerm, make, setChildren, withTip } from "./draw.js";

/** Steps for which a cell is marked after a change. */
const CHANGE_STEPS = 8;

/** Further single values get a grid of their own, so that the table of nodes fits its card. */
const MAX_VALUE_COLUMNS = 4;
const MAX_GRIDS = 12;
const MAX_CELL_CHARS = 22;

/** Widths in pixels, from which a grid works out how many columns fit. */
const WIDTHS = { character: 6.7, padding: 13, name: 46, summary: 105 };

/** The variables that the page understands come first. */
const LEADING_NAMES = ["role", "term", "log"];

const SIGNS = {
  changed: "just changed", differs: "differs from most nodes", absent: "missing", committed: "committed", uncommitted: "not committed",
};

/** Return the text of a cell. A log entry shows its term on a line of its own, so this is the rest of the entry. */
function cellText({ text, fields }) {
  if (fields?.term === undefined) return text;
  const rest = Object.entries(fields).filter(([name, value]) => name !== "term" && value !== "None");
  return rest.map(([, value]) => value).join(", ") || "no-op";
}

function makeVariableName({ name, stored }) {
  const label = make(stored === false ? "i" : "span", brief(name, 40));
  if (stored === undefined) return label;
  return withTip(label, [name, stored ? "This is in self.storage, which survives a crash." : "This is an attribute, which a crash erases."]);
}

export class NodesView {
  /** @param {function} makeControls returns the `checkbox` and the `buttons` of a node. A replay has none. */
  constructor(makeControls = null) {
    this.makeControls = makeControls;
    this.run = null;
    this.time = 0;
    this.grids = new Map();
  }

  /** Draw the nodes at a time. An element stays while it shows the same, so that it keeps the focus and receives clicks. */
  draw(run, time) {
    if (run !== this.run) {
      this.grids.clear();
      byId("nodes").replaceChildren();
      byId("collections").replaceChildren();
    }
    Object.assign(this, { run, time, width: byId("collections").clientWidth });

    const rank = ({ name }) => (LEADING_NAMES.includes(name) ? LEADING_NAMES.indexOf(name) : LEADING_NAMES.length);
    const variables = run.variables.at(time).sort((left, right) => rank(left) - rank(right));
    const values = variables.filter((variable) => variable.kind(time) === "value");
    const collections = variables.filter((variable) => !values.includes(variable));

    const isOnPeers = (variable) => [...variable.histories.keys()].some((node) => run.isPeer(node));
    const columns = values.filter(isOnPeers).slice(0, MAX_VALUE_COLUMNS);
    this.drawTable(columns);
    this.drawGrids(collections.slice(0, MAX_GRIDS), values.filter((variable) => !columns.includes(variable)));
    this.drawLegend(variables, collections.length - MAX_GRIDS);
  }

  drawTable(values) {
    const { nodes } = this.run.header;
    const titles = ["Node", "State", ...values.map(makeVariableName), ...(this.makeControls ? ["Actions"] : [])];
    setChildren(byId("node-columns"), titles.map((title) => make("th", [title], { scope: "col" })));

    const columns = values.map((variable) => this.makeColumn({ variable, key: "" }, nodes));
    for (const [place, node] of nodes.entries()) {
      const controls = this.makeControls?.(node);
      const row = byId("nodes").rows[place] ?? byId("nodes").insertRow();
      row.dataset.node = node;
      setChildren(row, [
        make("th", controls ? [make("label", [controls.checkbox, node])] : node, { scope: "row" }),
        make("td", this.makeBadges(node)),
        ...columns.map((column) => column[place]),
        ...(controls ? [make("td", controls.buttons, { class: "actions" })] : []),
      ]);
    }
  }

  makeBadges(node) {
    const { run, time } = this;
    const [state, side, skew] = [run.state(node, time), run.side(node, time), run.skew(node, time)];

    const badges = [make("span", state, { class: `badge ${state}` })];
    if (side) badges.push(make("span", side.name, { class: `badge group${side.index % 4}` }));
    if (skew) badges.push(make("span", `clock × ${skew.factor}`, { class: "badge" }));
    if (run.role(node, time) && !run.variables.text("role", node, time)) badges.push(make("span", "leader", { class: "badge leader" }));
    return badges;
  }

  /** Return the table cells that show one key of a variable on each of these nodes. */
  makeColumn({ variable, key, title }, nodes, { progress = null, isCompact = false } = {}) {
    const { run, time } = this;

    // A companion such as a database is not meant to equal the other nodes, and a crashed node has no attributes.
    const peers = nodes.filter((node) => run.isPeer(node) && (variable.stored || run.state(node, time) !== "crashed"));
    const common = findMostCommon(peers.flatMap((node) => variable.cell(node, time, key)?.text ?? []));
    const holders = peers.filter((node) => variable.cell(node, time, key)).length;

    // A log says how far a node is behind, and a tinted gap would pass for an entry there.
    const absence = !progress && holders > peers.length / 2 ? "cell absent differs" : "cell absent";

    return nodes.map((node) => {
      const cell = variable.cell(node, time, key);
      const attributes = { "data-variable": variable.name };
      if (!cell) return make("td", holders && peers.includes(node) ? [make("span", "", { class: absence })] : "", attributes);
      if (variable.name === "role" && key === "") return make("td", [this.makeRole(node)], attributes);

      const signs = [];
      const committed = progress?.get(node).committed;
      if (committed !== undefined) signs.push(Number(key) < committed ? "committed" : "uncommitted");
      if (peers.includes(node) && cell.text !== common) signs.push("differs");
      if (cell.t > 0 && time - cell.t < CHANGE_STEPS) signs.push("changed");

      const element = this.makeCell(cell, variable.name === "term" ? cell.text : cell.fields?.term, isCompact);
      element.classList.add(...signs);
      const heading = `${node}: ${variable.name}${key === "" ? "" : ` ${title}`}`;
      const remarks = [`set at step ${showTime(cell.t)}`, ...signs.map((sign) => SIGNS[sign])].join(", ");
      return make("td", [withTip(element, [heading, ...listFields(cell), remarks])], attributes);
    });
  }

  makeRole(node) {
    const role = this.run.role(node, this.time);
    return make("span", brief(role, MAX_CELL_CHARS), { class: role === "leader" ? "badge leader" : "badge" });
  }

  makeCell(cell, term, isCompact) {
    const element = make("span", brief(isCompact && term ? term : cellText(cell), MAX_CELL_CHARS), { class: "cell", tabindex: -1 });
    if (term !== undefined) element.dataset.color = colorOfTerm(term);
    if (cell.fields?.term !== undefined && !isCompact) element.prepend(make("small", `term ${brief(term, 6)}`));
    return element;
  }

  drawGrids(collections, otherValues) {
    const { run, time } = this;
    const sections = collections.map((variable) => {
      // Raft numbers its entries from 1, and `committed` is such a number. Other lists keep Python's indexes.
      const progress = run.variables.commitProgress(variable, run.header.nodes, time);
      const columns = variable.keys(time).map((key) => ({ variable, key, title: progress ? String(Number(key) + 1) : key || "value" }));
      return this.drawGrid(variable, columns, progress);
    });
    if (otherValues.length) sections.push(this.drawGrid(null, otherValues.map((variable) => ({ variable, key: "", title: variable.name })), null));

    const present = byId("collections").children;
    if (present.length !== sections.length || sections.some((section, place) => section !== present[place])) byId("collections").replaceChildren(...sections);
  }

  createGrid(variable) {
    const slider = make("input", "", { type: "range", min: 0, "aria-label": `Scroll through ${variable.name}` });
    const grid = { slider, range: make("span", "", { class: "quiet" }), body: make("tbody"), start: Infinity };
    const heading = make("div", [make("h3", [makeVariableName(variable)]), grid.range, slider], { class: "bar" });
    const table = make("div", [make("table", [grid.body])], { class: "wide", tabindex: 0, role: "group", "aria-label": variable.name });
    grid.section = make("div", [heading, table], { class: "collection", "data-collection": variable.name });

    slider.addEventListener("input", () => {
      // At its right end, the grid follows the collection as it grows.
      grid.start = slider.value === slider.max ? Infinity : Number(slider.value);
      this.draw(this.run, this.time);
    });
    return grid;
  }

  /** Draw as many columns as fit, and return the grid's element. Without a variable, each column is a variable of its own. */
  drawGrid(variable, columns, progress) {
    const { run, time } = this;
    const grid = ensure(this.grids, variable, () => this.createGrid(variable ?? { name: "other values" }));
    const owners = new Set((variable ? [variable] : columns.map((column) => column.variable)).flatMap((each) => [...each.histories.keys()]));
    const nodes = run.header.nodes.filter((node) => owners.has(node) || (run.isPeer(node) && [...owners].some((owner) => run.isPeer(owner))));

    // A log that is too long for whole entries shows only their terms.
    const hasTerms = Boolean(variable && columns.length) && nodes.some((node) => variable.cell(node, time, columns.at(-1).key)?.fields?.term);
    const isCompact = hasTerms && this.countFitting(columns, nodes, false) < columns.length;
    const lastStart = columns.length - this.countFitting(columns.toReversed(), nodes, isCompact);
    const start = Math.min(grid.start, lastStart);
    const shown = columns.slice(start, start + this.countFitting(columns.slice(start), nodes, isCompact));

    Object.assign(grid.slider, { max: lastStart, value: start, hidden: lastStart === 0 });
    const isEmpty = !columns.length && nodes.every((node) => !variable.shape(node, time)?.length);
    const remarks = [isEmpty && "empty", lastStart > 0 && `${shown.length} of ${columns.length.toLocaleString("en")} columns`, isCompact && "each cell shows its term"];
    grid.range.textContent = remarks.filter(Boolean).join("; ");

    const cells = shown.map((column) => this.makeColumn(column, nodes, { progress, isCompact }));
    const titles = shown.map(({ title }) => make("th", brief(title, MAX_CELL_CHARS), { scope: "col" }));
    const rows = nodes.map((node, place) => make("tr", [
      make("th", node, { scope: "row" }), ...cells.map((column) => column[place]), this.makeSummary(variable, node, progress?.get(node)),
    ], { "data-node": node }));

    // The members of a set are their own keys, so titles would only repeat them.
    if (variable?.kind(time) !== "set") rows.unshift(make("tr", [make("td"), ...titles, make("td")]));
    setChildren(grid.body, rows);
    grid.body.closest(".wide").hidden = isEmpty;
    return grid.section;
  }

  /** Return how many of the first columns fit side by side. The first one always does. */
  countFitting(columns, nodes, isCompact) {
    let room = this.width - WIDTHS.name - WIDTHS.summary;
    for (const [count, { variable, key, title }] of columns.entries()) {
      const cells = nodes.flatMap((node) => variable.cell(node, this.time, key) ?? []);
      const texts = cells.flatMap((cell) => {
        const term = cell.fields?.term;
        if (term === undefined) return cell.text;
        return isCompact ? term : [`term ${term}`, cellText(cell)];
      });

      const characters = Math.min(MAX_CELL_CHARS, Math.max(2, title.length, ...texts.map((text) => text.length)));
      room -= characters * WIDTHS.character + WIDTHS.padding;
      if (room < 0) return Math.max(1, count);
    }
    return columns.length;
  }

  makeSummary(variable, node, progress) {
    const summary = make("td", "", { class: "summary" });
    const shape = variable?.shape(node, this.time);
    if (progress?.missing) {
      // A log with entries that conflict with the committed ones may be the longest, so "behind" would mislead.
      const badge = make("span", `lacks ${progress.missing.toLocaleString("en")} committed`, { class: "badge behind" });
      summary.append(withTip(badge, [`${node} lacks ${progress.missing} of the committed entries.`]));
    } else if (shape && shape.kind !== "value") {
      summary.append(`${shape.length.toLocaleString("en")} ${shape.length === 1 ? "entry" : "entries"}`);
    }
    return summary;
  }

  drawLegend(variables, omitted) {
    const hasCommits = variables.some((variable) => this.run.variables.commitProgress(variable, this.run.header.nodes, this.time));
    const signs = variables.length ? [...(hasCommits ? ["committed", "uncommitted"] : []), "absent", "differs", "changed"] : [];
    const items = signs.map((sign) => make("li", [make("i", "", { class: `cell ${sign}` }), SIGNS[sign]]));

    if (!variables.length) items.push(make("li", "The storage and the attributes of each node appear here once it has some."));
    if (omitted > 0) items.push(make("li", `${omitted} more collections are not drawn.`));
    setChildren(byId("cell-legend"), items);
  }
}
