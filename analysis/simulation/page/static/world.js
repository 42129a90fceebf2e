// The world as it is now: clients, the gateway, nodes in a circle, and messages that move between them.

import { GATEWAY, brief, describeCall, describeMessage, describeOperation, describeOutcome, known, listMessageDetails } from "./model.js";
import { drawCountdowns } from "./countdowns.js";
import { colorOfTerm, colorOfType, draw } from "./draw.js";

const NODE = 25;

/** Pixels above and below the ring, for the clients with the gateway, and for the captions of the nodes. */
const TOP = 122;
const BOTTOM = 42;

/** Pixels of the window that are left for what is above the world, unless `fit` has measured them. */
const CONTROLS = 390;

/** More labels would hide each other, so further messages in flight are dots. */
const MAX_LABELED_SIGNALS = 14;

const LOSS_MILLISECONDS = 900;

/** Maximum number of messages on the drawing. */
const MOST_SIGNALS = 300;

const MOST_LOSSES = 50;

/** How far a message has come, from 0 to 1. */
const progress = (message, time) => Math.min(1, Math.max(0, (time - message.sent) / (message.due - message.sent || 1)));

/** On which side of a line a point lies: positive, negative, or 0 on it. */
export function side([[x1, y1], [x2, y2]], [x, y]) {
  return Math.sign((x2 - x1) * (y - y1) - (y2 - y1) * (x - x1));
}

/** Return the point beside a node on the way to another point. `shift` moves it sideways, so that opposite messages pass each other. */
function towards([x1, y1], [x2, y2], shift) {
  const distance = Math.hypot(x2 - x1, y2 - y1) || 1;
  const [dx, dy] = [(x2 - x1) / distance, (y2 - y1) / distance];

  // A label is wider than high, so it needs more room beside a node than above it.
  const gap = Math.min(distance * 0.42, NODE + 11 + 22 * Math.abs(dx));
  return [x1 + dx * gap - dy * shift, y1 + dy * gap + dx * shift];
}

const belowClient = ([x, y]) => [x, y + 26];

export class World {
  /**
   * @param {SVGSVGElement} svg where to draw
   * @param {object} act what to do: `lose(id)`, `toggle(node)`, `partition(groups)`, `hint(text)`
   */
  constructor(svg, act) {
    this.svg = svg;
    this.act = act;
    this.run = null;
    this.time = 0;
    this.layers = { back: draw("g"), sides: draw("g"), ways: draw("g"), countdowns: draw("g"), signals: draw("g"), places: draw("g"), cut: draw("g") };
    svg.append(...Object.values(this.layers));
    this.signals = new Map(); // id of a message: its disc, and the line of its way
    this.drawn = new Map(); // client or node: its element, and what it shows
    this.losses = 0;
    this.drag = null;
    this.maxHeight = null;
    this.listen();
  }

  /** Shrink the drawing to at most this many pixels, as far as its nodes allow. */
  fit(maxHeight) {
    this.maxHeight = maxHeight;
    this.layout();
  }

  /** Show another run. */
  show(run) {
    this.maxHeight = null;
    this.run = run;
    this.signals.clear();
    for (const name of ["ways", "signals", "cut"]) this.layers[name].replaceChildren();
    this.layout();
  }

  /** Beside the code, the table of nodes is below the drawing, and needs the room. */
  isBesideCode() {
    return !this.svg.closest(".without-code");
  }

  /** Place everything for the present size of the drawing. */
  layout() {
    const { nodes, clients } = this.run.header;
    const width = Math.max(this.svg.clientWidth, 240);
    this.width = width;
    // In a low window the ring becomes an ellipse, so that its nodes keep their distance.
    const room = ((this.maxHeight ?? innerHeight - CONTROLS) - TOP - 2 * NODE - BOTTOM) / 2;
    const rx = Math.max(70, Math.min(width / 2 - 56, 235));
    const minRy = nodes.length > 7 ? 135 : nodes.length > 4 ? 85 : 60;
    const ry = Math.max(minRy, Math.min(rx, room, this.isBesideCode() ? 0 : Infinity));

    this.center = [width / 2, TOP + ry + NODE];
    this.places = new Map();
    for (const [index, client] of clients.entries()) this.places.set(client, [(width * (index + 0.5)) / clients.length, 26]);
    for (const [index, node] of nodes.entries()) {
      const angle = (2 * Math.PI * index) / nodes.length - Math.PI / 2;
      this.places.set(node, [this.center[0] + rx * Math.cos(angle), this.center[1] + ry * Math.sin(angle)]);
    }

    const lowest = Math.max(...nodes.map((node) => this.places.get(node)[1]));
    const height = Math.max(lowest + NODE + BOTTOM, this.center[1] + ry + 2);
    this.svg.setAttribute("viewBox", `0 0 ${width} ${height}`);
    this.svg.setAttribute("height", height);

    this.bar = [Math.min(width * 0.12, 80), width - Math.min(width * 0.12, 80), 68];
    this.layers.back.replaceChildren(draw("ellipse", { class: "ring", cx: this.center[0], cy: this.center[1], rx, ry }), this.gateway());
    this.layers.places.replaceChildren();
    this.drawn.clear();
    this.drawnGroups = undefined;
    for (const { line, message } of this.signals.values()) line.setAttribute("points", this.way(message).join(" "));
  }

  /** Where the bar of the gateway is below or above a place. The top node is so close that its messages go sideways. */
  gate([x, y]) {
    const isTopNode = Math.abs(y - TOP - NODE) < 1;
    return [Math.max(this.bar[0] + 12, Math.min(this.bar[1] - 12, isTopNode ? x + 130 : x)), this.bar[2]];
  }

  /** The corners of a message's way. Between a client and a node it passes the gateway. */
  way(message) {
    const [from, to] = [message.from, message.to];
    const place = (id, other) => (id === GATEWAY ? this.gate(this.places.get(other) ?? this.center) : this.places.get(id) ?? this.center);
    const ends = [place(from, to), place(to, from)];
    if (from === to) { // A loop beside the node leaves its name readable.
      const [x, y] = ends[0];
      const [near, far] = [NODE + 30, NODE + 50].map((gap) => x + (x > this.center[0] + 1 ? -gap : gap));
      return [[near, y - 18], [far, y - 18], [far, y], [near, y]];
    }
    const { clients, nodes } = this.run.header;
    if (clients.includes(from) && nodes.includes(to)) ends.splice(1, 0, this.gate(ends[0]));
    if (nodes.includes(from) && clients.includes(to)) ends.splice(1, 0, this.gate(ends[1]));
    if (clients.includes(from)) ends[0] = belowClient(ends[0]);
    if (clients.includes(to)) ends.push(belowClient(ends.pop()));
    if (nodes.includes(from)) ends[0] = towards(ends[0], ends[1], 8);
    if (nodes.includes(to)) ends.push(towards(ends.pop(), ends.at(-1), -8));
    return ends;
  }

  /** Draw the world at a time. Elements stay as long as they show the same, under the pointer and in the focus. */
  draw(time) {
    this.time = time;
    if (this.run.header.clients.some((client) => !this.places.has(client))) this.layout();

    for (const client of this.run.header.clients) this.put(client, this.client(client));
    for (const node of this.run.header.nodes) this.put(node, this.node(node));
    this.drawSides();
    this.layers.countdowns.replaceChildren(...drawCountdowns(this.listCountdowns(), time));

    const seen = new Set();
    for (const message of this.run.underWay(time, MOST_SIGNALS)) {
      seen.add(message.id);
      const { disc, line } = this.signals.get(message.id) ?? this.signal(message);
      disc.setAttribute("transform", `translate(${this.position(message, time)})`);

      const [from, to] = [message.from, message.to].map((node) => this.run.side(node, time));
      for (const part of [disc, line]) part.classList.toggle("blocked", Boolean(from && to) && from.index !== to.index);
    }
    for (const id of this.signals.keys()) if (!seen.has(id)) this.forget(id);
  }

  listCountdowns() {
    return this.run.header.nodes.flatMap((node) => {
      const timeout = this.run.timeout(node, this.time);
      return timeout ? { ...timeout, place: this.places.get(node), labelY: this.captionY(node, 1) } : [];
    });
  }

  /** Return the position of a line of a node's caption. It is outside the ring, where few messages pass. */
  captionY(node, line) {
    const isAbove = this.places.get(node)[1] < this.center[1] - 1;
    return isAbove ? -NODE - 13 - 14 * line : NODE + 22 + 14 * line;
  }

  /** Shade the area of each side of a partition. */
  drawSides() {
    const groups = this.run.groups(this.time);
    if (groups === this.drawnGroups) return;
    this.drawnGroups = groups;

    this.layers.sides.replaceChildren(...(groups ?? []).map((group, index) => {
      const corners = this.run.header.nodes.filter((node) => group.includes(node)).map((node) => this.places.get(node));
      return draw("path", { class: `side group${index % 4}`, d: `M${corners.join("L")}Z` });
    }));
  }

  /** Put the element of a client or node in its place, unless it is there. `what` says what it shows. */
  put(id, [what, make]) {
    const present = this.drawn.get(id);
    if (present?.what === what) return;
    const element = make();
    element.setAttribute("transform", `translate(${this.places.get(id)})`);
    if (present) present.element.replaceWith(element);
    else this.layers.places.append(element);
    this.drawn.set(id, { what, element });
  }

  position(message, time) {
    const way = this.way(message);
    const lengths = way.slice(1).map(([x, y], index) => Math.hypot(x - way[index][0], y - way[index][1]));
    let left = progress(message, time) * lengths.reduce((sum, each) => sum + each, 0);
    let part = 0;
    while (part < lengths.length - 1 && left > lengths[part]) left -= lengths[part++];
    const [[x1, y1], [x2, y2]] = [way[part], way[part + 1]];
    const share = Math.min(1, left / (lengths[part] || 1));
    return [x1 + (x2 - x1) * share, y1 + (y2 - y1) * share];
  }

  signal(message) {
    const disc = draw("g", { class: `signal ${message.kind}`, role: "button", tabindex: 0, "data-message": message.id, "aria-label": `Drop ${describeMessage(message)}` });
    disc.dataset.color = colorOfType(this.run, message.type);
    disc.classList.toggle("labeled", this.layers.signals.querySelectorAll(".labeled").length < MAX_LABELED_SIGNALS);

    const text = ({ answer: "↩ ", refusal: "✕ " }[message.kind] ?? "") + brief(message.type, 16);
    const width = 6.1 * text.length + 12;
    disc.append(draw("circle", { class: "reach", r: 13 }), draw("circle", { class: "body dot", r: 6 }));
    disc.append(draw("rect", { class: "body", x: -width / 2, y: -8, width, height: 16, rx: 8 }), draw("text", { y: 3.5 }, text));

    const line = draw("polyline", { class: "path", "data-color": disc.dataset.color, points: this.way(message).join(" ") });
    this.layers.signals.append(disc);
    this.layers.ways.append(line);
    this.signals.set(message.id, { message, disc, line });
    return this.signals.get(message.id);
  }

  /** Remove a signal that has arrived or is lost; a loss shows for a moment. */
  forget(id) {
    const { message, disc, line } = this.signals.get(id);
    this.signals.delete(id);
    disc.remove();
    line.remove();
    if (message.fate !== "lost" || this.losses >= MOST_LOSSES) return;
    const place = this.position(message, message.ended);
    const mark = draw("path", { class: "loss", d: "M-7 -7l14 14m0 -14l-14 14", transform: `translate(${place})` });
    this.layers.signals.append(mark);
    this.losses++;
    setTimeout(() => { mark.remove(); this.losses--; }, LOSS_MILLISECONDS);
  }

  gateway() {
    const [left, right, y] = this.bar;
    const group = draw("g", { class: "gateway" });
    group.append(draw("rect", { x: left, y: y - 9, width: right - left, height: 18, rx: 9 }));
    group.append(draw("text", { x: (left + right) / 2, y: y + 4 }, "gateway"));
    return group;
  }

  /** What a client shows, and how to draw that. */
  client(client) {
    const operation = this.run.operationAt(client, this.time);
    const name = operation && this.run.violating().has(operation.op) ? "client violating" : "client";
    const call = operation ? describeCall(operation) : "";
    const outcome = operation ? describeOutcome(known(operation, this.time)) : "idle";

    return [name + call + outcome, () => {
      const group = draw("g", { class: name, "data-client": client });
      const half = Math.min(84, this.width / this.run.header.clients.length / 2 - 3);
      const room = Math.floor(half / 3.8);
      group.append(draw("rect", { x: -half, y: -23, width: 2 * half, height: 42, rx: 8 }));
      group.append(draw("text", { class: "call", y: -6 }, brief(half > 70 ? [client, call].filter(Boolean).join(": ") : call, room)));
      group.append(draw("text", { class: "outcome", y: 11 }, brief(half > 70 ? outcome : `${client} ${outcome}`, room + 2)));
      return group;
    }];
  }

  /** What a node shows, and how to draw that. */
  node(node) {
    const { run, time } = this;
    const [state, role, term] = [run.state(node, time), run.role(node, time), run.variables.integer("term", node, time)];
    const name = `node ${state}${role === "leader" ? " leader" : ""}`;
    const caption = state === "up" ? brief(role ?? this.summarize(node), 15) : state;

    return [name + term + caption, () => {
      const group = draw("g", { class: name, "data-node": node });
      group.append(draw("circle", { r: NODE }), draw("text", { class: node.length > 4 ? "id long" : "id", y: term === undefined ? 5 : -1 }, brief(node, 10)));
      if (term !== undefined) {
        group.dataset.color = colorOfTerm(term);
        group.append(draw("text", { class: "term", y: 12 }, `term ${term}`));
      }

      group.append(draw("text", { class: "caption", y: this.captionY(node, 0) }, (role === "leader" ? "★ " : "") + caption));
      return group;
    }];
  }

  /** Return what a node stores if that is a single value. The table of nodes has room for more. */
  summarize(node) {
    const names = Object.keys(this.run.storage(node, this.time));
    return names.length === 1 ? this.run.variables.text(names[0], node, this.time) ?? "" : "";
  }

  // -- the pointer ---------------------------------------------------------------------------------------------

  listen() {
    const { svg } = this;
    svg.addEventListener("pointerdown", (event) => this.press(event));
    svg.addEventListener("pointermove", (event) => this.move(event));
    svg.addEventListener("pointerup", (event) => this.release(event));
    svg.addEventListener("pointercancel", () => this.stopDragging());
    svg.addEventListener("keydown", (event) => {
      const signal = event.target.closest("[data-message]");
      if (!signal || !["Enter", " "].includes(event.key)) return;
      event.preventDefault();
      event.stopPropagation();
      this.act.lose(Number(signal.dataset.message));
    });
  }

  point(event) {
    const place = this.svg.getBoundingClientRect();
    return [event.clientX - place.left, event.clientY - place.top];
  }

  press(event) {
    if (!this.run || event.button !== 0) return;
    const signal = event.target.closest("[data-message]");
    if (signal) this.act.lose(Number(signal.dataset.message));
    else this.drag = { from: this.point(event), node: event.target.closest("[data-node]")?.dataset.node };
    if (!signal) this.svg.setPointerCapture(event.pointerId);
  }

  move(event) {
    if (!this.drag) return;
    const [[x1, y1], [x2, y2]] = [this.drag.from, this.point(event)];
    this.layers.cut.replaceChildren(draw("line", { class: "cut", x1, y1, x2, y2 }));
  }

  release(event) {
    if (!this.drag) return;
    const { from, node } = this.drag;
    const to = this.point(event);
    this.stopDragging();
    if (Math.hypot(to[0] - from[0], to[1] - from[1]) < 12) {
      if (node) this.act.toggle(node);
      return;
    }
    const sides = [[], []];
    for (const each of this.run.header.nodes) sides[side([from, to], this.places.get(each)) > 0 ? 1 : 0].push(each);
    if (sides.some((nodes) => nodes.length === 0)) this.act.hint("All nodes are on one side of this line: drag it between them.");
    else this.act.partition(sides);
  }

  stopDragging() {
    this.drag = null;
    this.layers.cut.replaceChildren();
  }

  /** Lines about whatever lies under the pointer; null if nothing does. */
  tell(target) {
    if (!this.run || this.drag || !this.svg.contains(target)) return null;

    const message = this.run.messages.get(Number(target.closest("[data-message]")?.dataset.message));
    if (message) return [...listMessageDetails(message), "Click or press Enter to drop it."];

    const operation = this.run.operationAt(target.closest("[data-client]")?.dataset.client, this.time);
    if (operation) return [describeOperation(operation)];

    const node = target.closest("[data-node]")?.dataset.node;
    if (!node) return null;
    const click = this.run.state(node, this.time) === "crashed" ? "Click to restart it." : "Click to crash it.";
    return [`${node}: ${this.run.state(node, this.time)}`, click];
  }
}
