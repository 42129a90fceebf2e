// Responses by status class, requests by HTTP version, and recent failed requests.

import { element, milliseconds, number, setText, time } from "./format.js";

const MAX_FAILURES = 50;

const list = document.getElementById("failures");

let lastNumber = 0;
let previousCounts = null;

/** Show the response rates, given the cumulative counts for the status classes 1xx to 5xx. */
export function showResponses(counts, seconds) {
  for (const cell of document.querySelectorAll("[data-class]")) {
    const index = Number(cell.dataset.class) - 1;
    const rate = previousCounts === null ? 0 : Math.max(0, counts[index] - previousCounts[index]) / seconds;
    setText(cell, number(rate));
    cell.title = `${number(counts[index])} since startup`;
    cell.classList.toggle("bad", index === 4 && rate > 0);
  }
  previousCounts = counts;
}

/** Show each HTTP version's share, given the cumulative request counts. They are counted only with --http3. */
export function showHttpVersions(requests) {
  const all = Object.values(requests).reduce((sum, count) => sum + count, 0);
  document.getElementById("http").hidden = all === 0;
  for (const cell of document.querySelectorAll("#http [data-version]")) {
    const matching = Object.entries(requests).filter(([version]) => version[0] === cell.dataset.version);
    const count = matching.reduce((sum, [, value]) => sum + value, 0);
    setText(cell, `${Math.round((100 * count) / (all || 1))} %`);
    cell.title = `${number(count)} requests since startup`;
  }
}

/** Reset the counts after the load balancer has restarted. */
export function resetFailures() {
  lastNumber = 0;
  previousCounts = null;
  list.replaceChildren();
}

/** Add failed requests. Their increasing numbers are used to skip duplicates. */
export function addFailures(failures) {
  for (const { number: count, at, method, path, status, replica, seconds } of failures) {
    if (count <= lastNumber) continue;
    lastNumber = count;
    const when = new Date(1000 * at);
    const line = element("li", {}, element("time", { datetime: when.toISOString(), text: time(when) }), " ");
    line.append(element("b", { class: "bad", text: String(status) }), ` ${method} `, element("code", { text: path }));
    line.append(` ${replica || "no replica"}, ${milliseconds(1000 * seconds)}`);
    list.prepend(line);
  }
  while (list.children.length > MAX_FAILURES) list.lastElementChild.remove();
  list.closest("section").hidden = !list.children.length;
}
