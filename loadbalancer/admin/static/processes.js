// The panels for a service's workers and cron jobs, from its entry in /lb/status.

import { act } from "./actions.js";
import { dateTime, duration, element, onNode, setChildren, usage } from "./format.js";
import { formatReason } from "./problem.js";
import { showCronOutput, showReplicaOutput } from "./output.js";

const workers = document.getElementById("workers");
const cron = document.getElementById("cron");

const WORKER_TITLES = ["Worker", "State", "Process type", "Version", "Restarts", "Memory", "CPU", "Age", "Actions"];
const CRON_TITLES = ["Job", "Result", "Schedule", "Last run", "Next run", "Actions"];
const FIGURES = new Set(["Version", "Restarts", "Memory", "CPU", "Age"]);

const RESULT_LEVELS = { succeeded: "good", failed: "bad", "timed-out": "bad" };

export class Processes {
  constructor() {
    this.types = [];
    this.cronJobs = [];
    for (const section of [workers, cron]) section.addEventListener("click", ({ target }) => this.handleClick(target));
  }

  handleClick({ dataset: { act: action }, value }) {
    if (action === "output") showReplicaOutput(this.types.flatMap((type) => type.replicas).find((row) => row.hostname === value));
    else if (action === "cron-output") showCronOutput(this.cronJobs.find((job) => job.name === value));
    else if (action === "scale") act(action, this.types.find((type) => type.name === value));
    else if (action) act(action, value);
  }

  /** Render a service's entry in /lb/status, with the usage by hostname. */
  show(service, usages) {
    this.types = service.workers;
    this.cronJobs = service.cron;
    this.showWorkers(usages);
    cron.hidden = !service.cron.length;
    showTable(cron, CRON_TITLES, service.cron.map(renderJob));
  }

  showWorkers(usages) {
    workers.hidden = !this.types.length;
    setChildren(document.getElementById("process-types"), this.types.map(renderType));
    showTable(workers, WORKER_TITLES, this.types.flatMap((type) => type.replicas.map((row) => renderWorker(type, row, usages[row.hostname]))));
  }
}

function renderType({ name, up, desired }) {
  return element("li", {}, element("b", { text: name }), ` ${up} of ${desired} up `, button("scale", name, "Scale…", `Scale ${name}…`));
}

function renderWorker(type, { hostname, node, state, condition, version, restarts, since, reason }, resources) {
  const actions = [
    button("output", hostname, "Logs", `Logs of ${hostname}`),
    button("restart", hostname, "Restart…", `Restart ${hostname}…`, state === "starting" || state === "draining"),
  ];
  const badge = element("span", { class: "badge", "data-state": condition ?? state, text: condition ?? state });
  const age = duration((Date.now() - Date.parse(since)) / 1000);
  const cells = [[hostname, element("small", { class: "node", text: onNode(node) })], badge, type.name, version, restarts, ...usage(resources), age, actions];
  const hasFailed = state !== "up" || restarts > 0;
  return renderRow(WORKER_TITLES, cells, hasFailed && reason ? `${state === "up" ? "Earlier: " : ""}${reason}` : "");
}

function renderJob({ name, schedule, timezone, last_run: last, next_time: next, problem }) {
  const result = last ? element("span", { class: "badge", "data-level": RESULT_LEVELS[last.status] ?? "warn", text: last.status }) : "no run yet";
  const when = element("span", {}, element("code", { text: schedule }), ` ${timezone}`);
  const actions = [
    button("cron-output", name, "Logs", `Logs of ${name}`, !last?.job),
    button("run-cron", name, "Run now…", `Run now: ${name}…`, last?.status === "running"),
  ];
  const cells = [name, result, when, last ? dateTime(last.time) : "–", next ? dateTime(next) : "–", actions];
  const further = problem?.count > 1 ? ` and ${problem.count - 1} more` : "";
  return renderRow(CRON_TITLES, cells, problem && `${dateTime(problem.time)}${further}: ${problem.reason}`);
}

function button(action, value, text, label, disabled = false) {
  return element("button", { "data-act": action, value, "aria-label": label, disabled, text });
}

function getClass(title) {
  return title === "Actions" ? "actions" : FIGURES.has(title) && "figure";
}

function renderRow(titles, contents, reason) {
  const cells = titles.map((title, index) =>
    element(index ? "td" : "th", { scope: !index && "row", "data-title": title, class: getClass(title) }, ...[contents[index]].flat()),
  );
  return element("tr", { "data-name": [contents[0]].flat()[0] }, ...cells, element("td", { class: "reason", text: formatReason(reason ?? "") }));
}

function showTable(section, titles, rows) {
  const heads = titles.map((text) => element("th", { scope: "col", class: getClass(text), text }));
  setChildren(section.querySelector("thead"), [element("tr", {}, ...heads, element("th", { scope: "col", class: "reason", text: "Last reason" }))]);
  setChildren(section.querySelector("tbody"), rows);
  section.querySelector("table").hidden = !rows.length;
}
