// The replication panel of `likes` and `ratings`. Each card shows what that replica itself has reported.

import { badge, coalesce, countOf, formatNumber, getColour, listResponse, notify, notifyOfFailure, poll, replicaIds, replicaName, replicaNumbers, showSource, updateRequests } from "/page.js";
import { getSeenTimestamp, pathOf, request } from "/page/api.js";
import { button, byId, element, render } from "/page/dom.js";
import { gossipView } from "/page/gossip.js";

const POLL_INTERVAL_MS = 500;
const REREAD_INTERVAL_MS = 3000;

const STATUSES = {
  "cut off": { level: "bad", action: "Cut off", help: "It cannot reach the other replicas. They serve the requests that it refuses." },
  overloaded: { level: "warn", action: "Overload", help: "It gets half its share of the requests." },
  offline: { level: "neutral", action: "Take offline", help: "It gets no requests, but still stores copies." },
  active: { level: "good", action: "Heal", help: "It works normally again." },
};

let replicas = [];
let lastRead = {};

/** Returns the value to watch: a `Subject` of gossip.js, with the `query` that names it. */
let getSubject;

/** The subject that the values in `replicas` belong to. */
let reportedSubject;

/** The ids of the replicas that a cut has left behind since the user's last action. */
const leftBehind = new Set();

const sum = (timestamp = {}) => Object.values(timestamp).reduce((total, count) => total + count, 0);

// Requests of the application

/** Read data, and show which replica has responded or refused. */
export async function read(description, path) {
  function onResponse(response) {
    listResponse(description, response, { replacesEqual: true });
    showSource(response);
  }

  const response = await request("GET", path, { onResponse, attempts: 2 });
  lastRead = response;
  return response;
}

/** Send an update, and show what has become of it. The options are those of `request`. */
export async function update(description, method, path, options) {
  function onResponse(response) {
    listResponse(description, response);
    if (response.ok) notify("good", `${response.replica} has saved your update.`);
    else notifyOfFailure(response);
  }

  leftBehind.clear();
  return request(method, path, { ...options, onResponse });
}

/** Keep the panel current, and call `reload` whenever the application's data may have changed. */
export function watchReplicas(reload, subjectGetter) {
  getSubject = subjectGetter;

  let loadedTimestamps;
  let loadedAt = 0;

  poll(async () => {
    if (!(await refreshPanel())) return false;

    // A replica that is behind may have given stale data, and the next read may reach another.
    const timestamps = JSON.stringify(replicas.map((replica) => [replica.id, replica.value_timestamp]));
    const mayBeStale = lastRead.isTemporary || replicas.some(({ replica, lacks }) => replica === lastRead.replica && sum(lacks));

    if (timestamps !== loadedTimestamps || (mayBeStale && Date.now() - loadedAt > REREAD_INTERVAL_MS)) {
      loadedTimestamps = timestamps;
      loadedAt = Infinity;
      reload().then(() => (loadedAt = Date.now()));
    }
    return true;
  }, POLL_INTERVAL_MS);
}

// The panel

const refreshPanel = coalesce(async () => {
  const subject = getSubject();
  const askedAt = performance.now();
  const { ok, message } = await request("GET", `/replication?${new URLSearchParams(subject.query)}`);
  if (ok) {
    replicas = message.replicas;
    reportedSubject = subject;
    updateRequests(replicas, askedAt);
  }

  for (const { id, replica, number, status, lacks } of replicas) {
    replicaNumbers.set(replica, number);
    replicaIds.set(replica, id);
    if (status === "cut off" && sum(lacks)) leftBehind.add(id);
  }

  const origins = listOrigins();
  const [level, headline, advice] = ok ? summarize() : ["bad", "The service does not respond", "The cards show what the replicas last reported."];
  render(
    byId("replicas"),
    element("h2", {}, "Replicas"),
    element("div", { id: "verdict", class: "verdict", "data-level": level }, element("b", { role: "status" }, headline), element("p", {}, advice)),
    reportedSubject && gossipView(replicas, reportedSubject),
    element("ul", { class: "cards" }, replicas.map((replica) => replicaCard(replica, origins))),
    element("div", { id: "seen", class: "timestamp" }, element("small", {}, "You have seen"), vector(getSeenTimestamp(), origins)),
    element("p", { class: "hint" }, "A vector timestamp counts updates by the replica that accepted them. A replica serves you only if it has all that you have seen."),
  );
  return ok;
});

async function setStatus(name, status) {
  if (status !== "active") leftBehind.clear();

  const response = await request("PUT", pathOf("replicas", name), { body: { status } });
  if (!response.ok) notifyOfFailure(response);
  await refreshPanel();
}

/** Return the level and the headline of the replicas' state, and what to try next. */
function summarize() {
  const silent = replicas.filter(({ status }) => status === null);
  const behind = replicas.filter(({ lacks }) => sum(lacks));
  const pending = replicas.filter(({ pending }) => sum(pending));
  const cutOff = replicas.filter(({ status }) => status === "cut off");
  const offline = replicas.filter(({ status }) => status === "offline");

  const subject = (some) => (some.length === 1 ? `${some[0].replica} is` : `${some.length} replicas are`);
  const remedy = cutOff.length ? "Press Heal, and watch gossip close the gap." : "Gossip is on its way.";

  if (silent.length) return ["bad", `${subject(silent)} not responding`, "The others keep serving. A new replica copies their data before it serves."];
  if (behind.some((replica) => pending.includes(replica) && cutOff.includes(replica))) {
    return ["warn", `${subject(behind)} behind`, "An update that was accepted there is pending until it has a second copy. Press Heal."];
  }
  if (behind.length) return ["warn", `${subject(behind)} behind`, remedy];
  if (pending.length) return ["warn", `${subject(pending)} waiting for copies`, remedy];
  if (cutOff.length) return ["warn", `${subject(cutOff)} cut off`, "Now make a few updates, and watch the gap."];
  if (offline.length) return ["neutral", `${subject(offline)} offline`, "An offline replica still gets each update by gossip."];
  if (replicas.length === 1) return ["neutral", "One replica has the only copy", "Start two more to see them gossip."];

  const healed = replicas.filter(({ id }) => leftBehind.has(id)).map(({ replica }) => replica);
  const advice = healed.length ? `${healed.join(" and ")} had fallen behind, and caught up.` : "Cut one off, make an update, and heal it.";
  return ["good", `All ${replicas.length} replicas agree`, advice];
}

/** Return the entries that each vector shows: the members, and former members whose updates are still tracked. */
function listOrigins() {
  const origins = new Map(replicas.map(({ id, replica }) => [id, replica]));
  for (const id of replicas.flatMap((replica) => Object.keys(replica.replica_timestamp ?? {}))) {
    if (!origins.has(id)) origins.set(id, `the former ${id.split("~")[0]}`);
  }
  return origins;
}

function vector(timestamp, origins, { lacks = {}, pending = {} } = {}) {
  const cells = [...origins].map(([id, name]) => {
    const count = timestamp[id] ?? 0;
    const label = `${countOf(count, "update")} from ${name}`;
    const level = (lacks[id] && "bad") || (pending[id] && "warn");

    // A new count gets a new element, which the style sheet highlights for a moment.
    const figure = element("b", { "data-key": count }, formatNumber(count));
    return element("span", { role: "img", "aria-label": label, title: label, "data-origin": id, "data-level": level, "data-colour": getColour(name) }, `${name}:`, figure);
  });
  return element("span", { class: "vector" }, cells);
}

function describeGap({ lacks, pending }, origins) {
  if (!sum(lacks) && !sum(pending)) return element("small", { class: "gap" }, "Up to date");

  const sources = Object.entries(lacks).map(([id, count]) => `${formatNumber(count)} from ${origins.get(id)}`);
  return element(
    "small",
    { class: "gap" },
    sum(lacks) > 0 && element("b", { class: "lacks bad", title: sources.join(", ") }, `Lacks ${countOf(sum(lacks), "update")}`),
    sum(pending) > 0 && element("b", { class: "pending warn", title: "An update takes effect once enough replicas have it." }, `${formatNumber(sum(pending))} pending`),
  );
}

function replicaCard(report, origins) {
  const { id, replica, status, stage } = report;
  const attributes = { "data-key": id, "data-replica": replica, "data-status": status };
  const name = element("h3", {}, replicaName(replica));
  if (status === null) return element("li", attributes, element("div", { class: "row" }, name, badge("bad", "not responding")));

  const buttons = Object.entries(STATUSES).map(([wanted, { action, help }]) =>
    button(action, () => setStatus(replica, wanted), { disabled: wanted === status, title: help, class: wanted === "active" && "primary" }),
  );
  return element(
    "li",
    attributes,
    element("div", { class: "row" }, name, badge(STATUSES[status].level, status), stage !== "ready" && badge("warn", stage)),
    element("div", { class: "row compact", role: "group", "aria-label": `Status of ${replica}` }, buttons),
    element("div", { class: "timestamp" }, element("small", {}, "Updates from"), vector(report.replica_timestamp, origins, report)),
    describeGap(report, origins),
  );
}
