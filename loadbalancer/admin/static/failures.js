// Responses by status class, requests by HTTP version, and recent failed requests.

import { RECENT_MS, element, milliseconds, number, setChildren, setText, time } from "./format.js";

const MAX_LINES = 8;

/** The time that a rate covers, as in the rows of the replicas. */
const RATE_SECONDS = 10;

const list = document.getElementById("failures");

let lastNumber = 0;

/** The latest failure of each status, method and path, with the times at which its repeats expire. The newest comes last. */
const groups = new Map();

/** The latest cumulative counts of responses, each with the time of its sample in seconds. */
let samples = [];

/** Show the response rates, given the cumulative counts for the status classes 1xx to 5xx at the Unix time `at`. */
export function showResponses(counts, at) {
  samples = [...samples.filter((sample) => sample.at < at), { at, counts }];
  while (samples.length > 1 && at - samples[1].at >= RATE_SECONDS) samples.shift();
  const [first] = samples;

  for (const cell of document.querySelectorAll("[data-class]")) {
    const index = Number(cell.dataset.class) - 1;
    const rate = at > first.at ? Math.max(0, counts[index] - first.counts[index]) / (at - first.at) : 0;
    setText(cell, number(rate));
    cell.title = `${number(counts[index])} since startup`;
    cell.classList.toggle("bad", index === 4 && rate > 0);
  }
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

/** Reset the counts after the load balancer has restarted, or the playground was reset. */
export function resetFailures() {
  lastNumber = 0;
  samples = [];
  groups.clear();
  list.replaceChildren();
}

/**
 * Add failed requests, and drop the old ones. Their increasing numbers are used to skip duplicates.
 * The load balancer lists only the latest failures, but `total` counts all of the last five minutes.
 */
export function addFailures(failures, total) {
  const now = Date.now();
  for (const failure of failures) {
    if (failure.number <= lastNumber) continue;
    lastNumber = failure.number;
    if (1000 * failure.age >= RECENT_MS) continue;

    const key = `${failure.status} ${failure.method} ${failure.path}`;
    const expiries = groups.get(key)?.expiries ?? [];
    expiries.push(now - 1000 * failure.age + RECENT_MS);
    groups.delete(key); // This moves the group to the end.
    groups.set(key, { ...failure, expiries });
  }

  let listed = 0;
  for (const [key, group] of groups) {
    group.expiries = group.expiries.filter((expiresAt) => expiresAt > now);
    if (!group.expiries.length || groups.size > MAX_LINES) groups.delete(key);
    else listed += group.expiries.length;
  }

  setText(document.getElementById("failure-count"), number(Math.max(total, listed)));
  setChildren(list, [...groups.values()].reverse().map((group) => renderGroup(group, listed < total)));
  list.closest("section").hidden = !groups.size;
}

function renderGroup({ at, method, path, status, replica, seconds, expiries }, isIncomplete) {
  const when = new Date(1000 * at);
  const line = element("li", {}, element("time", { datetime: when.toISOString(), text: time(when) }), " ");
  line.append(element("b", { class: "bad", text: String(status) }), ` ${method} `, element("code", { text: path }));
  line.append(` ${replica || "no replica"}, ${milliseconds(1000 * seconds)}`);

  const more = `and ${isIncomplete ? "at least " : ""}${number(expiries.length - 1)} more`;
  if (expiries.length > 1) line.append(" ", element("small", { text: more }));
  return line;
}
