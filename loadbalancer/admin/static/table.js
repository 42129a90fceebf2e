// The replica table. Only changed cells are updated, and sparklines are drawn only for visible rows.

import { Sparkline } from "./charts.js";
import { RECENT_MS, chip, duration, element, milliseconds, number, onNode, percent, setText, time, usage } from "./format.js";
import { formatReason } from "./problem.js";
import { showBadge, showHeartbeats } from "./replica-health.js";

const NO_TRAFFIC = [0, 0, 0, null, null];

const LATENCY_NOTE = "Median and p99 are estimates from histogram buckets.";

/** The number of rows updated per frame, which keeps frames short. */
const ROWS_PER_FRAME = 20;

/** Each column has a key, which is also the CSS class of its cells, a title, and optionally a value to sort by. */
const COLUMNS = [
  { key: "number", title: "No.", value: (row) => row.number },
  { key: "hostname", title: "Replica", value: (row) => row.hostname },
  { key: "state", title: "State", value: (row) => row.state },
  { key: "heartbeats", title: "Heartbeats" },
  { key: "version", title: "Version", value: (row) => row.version, figure: true },
  { key: "share", title: "Keys", value: (row, state) => state.shares[row.hostname] ?? 0, figure: true },
  { key: "total", title: "Total", value: (row, state) => state.requestTotals[row.hostname] ?? 0, figure: true },
  { key: "inFlight", title: "In flight", value: (row, state) => load(row, state)[0], figure: true },
  { key: "rate", title: "Requests/s", value: (row, state) => load(row, state)[1], figure: true },
  { key: "errors", title: "Errors/s", value: (row, state) => load(row, state)[2], figure: true },
  { key: "p50", title: "Median", value: (row, state) => load(row, state)[3] ?? 0, figure: true },
  { key: "p99", title: "p99", value: (row, state) => load(row, state)[4] ?? 0, figure: true },
  { key: "memory", title: "Memory", value: (row, state) => state.usage[row.hostname]?.memory_bytes ?? 0, figure: true },
  { key: "cpu", title: "CPU", value: (row, state) => state.usage[row.hostname]?.cpu_percent ?? 0, figure: true },
  { key: "age", title: "Age", value: (row) => -Date.parse(row.since), figure: true },
  { key: "minutes", title: "History" },
  { key: "reason", title: "Last reason" },
  { key: "actions", title: "Actions" },
];

function load(row, state) {
  return state.traffic[row.hostname] ?? NO_TRAFFIC;
}

/** Say why a replica is not serving. For one that is, only a recent failure is worth a line. */
function describeTrouble(record, state, failure, now) {
  const restarts = record.restarts ? ` (replaced ${record.restarts}×)` : "";
  if (state === "overloaded") return "It reports an overload, and gets only half of the requests for its keys.";
  if (state !== "up") return record.reason ? record.reason + restarts : "";
  const isRecent = failure && now - Date.parse(failure.time) < RECENT_MS;
  return isRecent ? `Failed at ${time(failure.time)}: ${failure.reason}${restarts}` : "";
}

function describeAbandoned(traffic) {
  if (!traffic?.abandoned) return "";
  return `Requests abandoned in the last minute: ${number(traffic.abandoned)} of ${number(traffic.requests)}`;
}

const AVOIDANCE_TEXTS = { failures: "failed", rate_limits: "got 429", unanswered: "got no timely response" };

function describeAvoidance({ avoided }) {
  return avoided ? `Avoided for now, because its latest requests ${AVOIDANCE_TEXTS[avoided]}.` : "";
}

function describeZeroWeight(record, inFlight, traffic) {
  if (record.weight !== 0) return "";

  const rule = "Weight 0: it keeps its clients, and gets new ones only if no other replica can.";
  return `${rule} Requests: ${number(inFlight)} open, ${number(traffic?.requests ?? 0)} in the last minute.`;
}

export class Table {
  /** @param {function(string, string)} act - called with an action and a hostname */
  constructor(act) {
    this.body = document.getElementById("rows");
    this.rows = new Map();
    this.sort = { column: COLUMNS[0], up: true };
    this.histories = {};
    this.waiting = [];
    const observe = (entries) => {
      for (const { target, isIntersecting } of entries) target.row.setVisible(isIntersecting);
    };
    this.visibilityObserver = new IntersectionObserver(observe, { rootMargin: "200px" });
    this.makeHead();
    this.body.closest(".scroll").after(element("small", { class: "muted", text: LATENCY_NOTE }));
    this.body.addEventListener("click", (event) => {
      const button = event.target.closest("button[data-act]");
      if (button) act(button.dataset.act, button.closest("tr").dataset.hostname);
    });
  }

  makeHead() {
    const head = document.getElementById("columns");
    for (const column of COLUMNS) {
      const cell = element("th", { scope: "col", class: [column.figure ? "figure" : "", column.key].join(" ").trim() });
      if (column.value) {
        const button = element("button", { text: column.title });
        button.addEventListener("click", () => this.sortBy(column));
        cell.append(button);
      } else {
        cell.textContent = column.title;
      }
      column.head = cell;
      head.append(cell);
    }
  }

  sortBy(column) {
    this.sort.column.head.removeAttribute("aria-sort");
    this.sort = { column, up: this.sort.column === column ? !this.sort.up : true };
    this.order();
  }

  /** Replace the request rate history of every replica. */
  setHistories(histories) {
    this.histories = histories;
    for (const row of this.rows.values()) row.drawHistory(histories[row.hostname] ?? []);
  }

  /** Add a point to each history. */
  addPoints(points, maxPoints) {
    for (const [hostname, point] of Object.entries(points)) {
      const history = (this.histories[hostname] ??= []);
      history.push(point);
      if (history.length > maxPoints) history.shift();
      this.rows.get(hostname)?.drawHistory(history);
    }
  }

  /** Render the state. */
  show(state) {
    this.state = state;
    for (const [hostname, row] of this.rows) {
      if (!state.replicas.has(hostname)) {
        this.visibilityObserver.unobserve(row.element);
        if (row.element.contains(document.activeElement)) this.body.closest(".scroll").focus({ preventScroll: true });
        row.element.remove();
        this.rows.delete(hostname);
      }
    }
    for (const hostname of state.replicas.keys()) {
      if (this.rows.has(hostname)) continue;
      const row = new Row(hostname);
      this.rows.set(hostname, row);
      this.visibilityObserver.observe(row.element);
      row.drawHistory(this.histories[hostname] ?? []);
    }
    this.order();
    this.waiting = [...this.rows.values()];
    this.renderBatch();
  }

  /** Update one batch of rows now, and the rest in the following frames. */
  renderBatch() {
    const now = Date.now();
    const largestTotal = Math.max(1, ...[...this.rows.keys()].map((hostname) => this.state.requestTotals[hostname] ?? 0));
    for (const row of this.waiting.splice(0, ROWS_PER_FRAME)) {
      const record = this.state.replicas.get(row.hostname);
      if (record) row.show(record, this.state, now, largestTotal);
    }
    if (this.waiting.length) requestAnimationFrame(() => this.renderBatch());
  }

  order() {
    const { column, up } = this.sort;
    column.head.ariaSort = up ? "ascending" : "descending";
    if (!this.state) return;
    const sign = up ? 1 : -1;
    const rows = [...this.rows.values()].map((row) => ({ row, record: this.state.replicas.get(row.hostname) }));
    const value = (item) => column.value(item.record, this.state);
    rows.sort((left, right) => {
      const [a, b] = [value(left), value(right)];
      const order = typeof a === "string" ? a.localeCompare(b, "en", { numeric: true }) : a - b;
      return sign * order || left.record.number - right.record.number;
    });
    if (rows.every(({ row }, index) => row.element === this.body.children[index])) return;

    const focused = document.activeElement;
    this.body.append(...rows.map(({ row }) => row.element));
    if (focused !== document.activeElement) focused.focus({ preventScroll: true });
  }
}

class Row {
  constructor(hostname) {
    this.hostname = hostname;
    this.cells = {};
    this.element = element("tr", { "data-hostname": hostname });
    this.element.row = this;
    for (const { key, figure, title } of COLUMNS) {
      const cell = element(key === "hostname" ? "th" : "td", {
        scope: key === "hostname" ? "row" : null,
        "data-title": title,
        class: [figure ? "figure" : "", key].join(" ").trim(),
      });
      this.cells[key] = cell;
      this.element.append(cell);
    }
    this.node = element("small", { class: "node" });
    this.cells.hostname.append(hostname, this.node);
    this.cells.state.append((this.badge = element("span", { class: "badge" })));
    this.cells.heartbeats.append((this.heartbeats = element("span", { class: "beats" })));
    for (const [act, title] of [["output", "Logs"], ["restart", "Restart…"], ["remove", "Remove…"]]) {
      const label = title.endsWith("…") ? `${title.slice(0, -1)} ${hostname}…` : `${title} of ${hostname}`;
      this.cells.actions.append(element("button", { "data-act": act, "aria-label": label, text: title }));
    }
    this.picture = element("div", { role: "img", "aria-label": "requests per second" });
    this.cells.minutes.append(this.picture);
    this.history = [];
    this.isVisible = false;
    this.sparkline = null;
  }

  /** Render the row's values. */
  show(record, fleet, now, largestTotal) {
    const { cells, hostname } = this;
    const [inFlight, rate, errors, p50, p99] = load(record, fleet);
    if (this.number !== record.number) {
      this.number = record.number;
      cells.number.replaceChildren(chip(record.number));
    }
    const state = showBadge(this.badge, record);
    showHeartbeats(this.heartbeats, fleet.heartbeats[hostname]);
    const total = fleet.requestTotals[hostname];
    setText(cells.total, total >= 1e6 ? `${number(total / 1e6)} M` : number(total));
    cells.total.title = `Requests since the load balancer started: ${number(total)}`;
    cells.total.style.setProperty("--fill", `${Math.round((100 * (total ?? 0)) / largestTotal)}%`);
    setText(cells.version, String(record.version ?? "–"));
    cells.version.title = record.image ?? "";
    if (cells.hostname.title !== (record.address ?? "")) cells.hostname.title = record.address ?? "";
    setText(this.node, onNode(record.node));
    setText(cells.share, percent(fleet.shares[hostname]));
    setText(cells.inFlight, number(inFlight));
    setText(cells.rate, number(rate));
    setText(cells.errors, number(errors));
    cells.errors.classList.toggle("bad", errors > 0);
    setText(cells.p50, milliseconds(p50));
    setText(cells.p99, milliseconds(p99));
    const [memory, cpu] = usage(fleet.usage[hostname]);
    setText(cells.memory, memory);
    setText(cells.cpu, cpu);
    setText(cells.age, duration((now - Date.parse(record.since)) / 1000));
    const reason = formatReason(describeTrouble(record, state, fleet.failures.get(hostname), now));
    const trouble = reason && fleet.clicked.includes(hostname) ? "Its last fault came from the playground." : reason;
    const lastMinute = fleet.lastMinute[hostname];
    const notes = [trouble, describeAvoidance(record), describeZeroWeight(record, inFlight, lastMinute), describeAbandoned(lastMinute)];
    setText(cells.reason, notes.filter(Boolean).join("\n"));
    const busy = record.state === "starting" || record.state === "draining";
    const [, restart, remove] = cells.actions.children;
    restart.toggleAttribute("disabled", busy || fleet.isExperimentRunning);
    remove.toggleAttribute("disabled", fleet.isExperimentRunning);
  }

  /** Store the history, and draw it if the row is visible. */
  drawHistory(history) {
    this.history = history;
    if (!this.isVisible) return;
    this.sparkline ??= new Sparkline(this.picture);
    this.sparkline.draw(history);
    const last = history.at(-1) ?? 0;
    this.picture.setAttribute("aria-label", `requests per second, now ${number(last)}`);
  }

  /** Record whether the row is visible. */
  setVisible(isVisible) {
    this.isVisible = isVisible;
    if (isVisible) this.drawHistory(this.history);
  }
}
