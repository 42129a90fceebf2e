// The parts that all sample pages have: the header, notices, the list of requests, and regular refreshes.

import { REASONS, request, sleep } from "/page/api.js";
import { byId, element, render } from "/page/dom.js";

const LISTED_REQUESTS = 5;
const NOTICE_MS = { good: 3000, warn: 10_000, bad: 10_000 };
const COLOURS = 10;

// Text and small elements

export const formatNumber = (number) => number.toLocaleString("en");

export const countOf = (number, noun) => `${formatNumber(number)} ${noun}${number === 1 ? "" : "s"}`;

/** Wrap a user's text for a sentence, so that right-to-left letters do not reorder the words and numbers around it. */
export const isolate = (text) => `\u2068${text}\u2069`;

export const badge = (level, text) => element("span", { class: "badge", "data-level": level }, text);

/** The number of each replica by its name, as far as the service tells it. */
export const replicaNumbers = new Map();

/** The id of each replica by its name. A replacement has the same name and another id. */
export const replicaIds = new Map();

const getNumber = (name) => replicaNumbers.get(name) || Number(name.match(/^Server-(\d+)$/)?.[1]);

/** Return the index of the colour that a replica has in the dashboard, or null. */
export const getColour = (name) => (getNumber(name) ? (getNumber(name) - 1) % COLOURS : null);

/** Return a replica's number on its colour. */
export function chip(name) {
  return element("span", { class: "chip", "data-colour": getColour(name), title: name, "aria-hidden": "true" }, getNumber(name) || "·");
}

export const replicaName = (name) => element("span", { class: "replica" }, chip(name), name);

// Notices

let noticeTimer;

/** Show the outcome of an action. The notice floats above the page, so that nothing moves under the pointer. */
export function notify(level, text) {
  render(byId("notice"), element("p", { "data-level": level }, text));

  clearTimeout(noticeTimer);
  noticeTimer = setTimeout(() => render(byId("notice")), NOTICE_MS[level]);
}

export function notifyOfFailure({ code, replica, reason }) {
  if (code === "under_replicated") {
    notify("warn", `${replica} has your update, but could not copy it. It takes effect when ${replica} reaches the others.`);
  } else {
    notify("bad", `${replica ? `${replica} refused` : "The request failed"}: ${reason}.`);
  }
}

// Requests

let entries = [];

/** Add a response to the list of requests. With `replacesEqual`, a regular read does not crowd out the others. */
export function listResponse(description, response, { replacesEqual = false } = {}) {
  if (replacesEqual) entries = entries.filter((entry) => entry.description !== description || entry.ok !== response.ok);
  entries = [{ description, ...response, listedAt: performance.now(), replicaId: replicaIds.get(response.replica) }, ...entries].slice(0, LISTED_REQUESTS);

  render(byId("requests"), entries.map(requestRow));
}

/**
 * Add to each listed request what only the replicas' reports tell: who refused it before the load balancer asked
 * another, and what has become of a pending update. The reports were requested at the time `askedAt`.
 */
export function updateRequests(reports, askedAt) {
  for (const entry of entries) {
    const report = reports.find(({ replica, refusals }) => replica !== entry.replica && refusals?.[entry.requestId]);
    if (report) entry.refusal = { replica: report.replica, code: report.refusals[entry.requestId] };

    if (entry.code !== "under_replicated" || entry.listedAt > askedAt) continue;

    entry.replicaId ??= reports.find(({ replica }) => replica === entry.replica)?.id;
    const holder = reports.find(({ id }) => id === entry.replicaId);
    if (!holder) {
      Object.assign(entry, { code: "replica_gone", reason: `${entry.replica} is gone, so the update counts only if another replica got a copy` });
    } else if (holder.pending && !Object.keys(holder.pending).length) {
      Object.assign(entry, { code: "copied", reason: "it got its copies later, and has taken effect" });
      notify("good", `${entry.replica} has copied your update, which has taken effect.`);
    }
  }

  render(byId("requests"), entries.map(requestRow));
}

function refusalNote({ replica, code }, nextReplica) {
  const text = `${replica} refused first: ${REASONS[code]}. The load balancer then asked ${nextReplica}.`;
  return element("small", { class: "warn", "data-refused-by": replica }, text);
}

function requestRow({ description, ok, code, replica, reason, cache, isRetry, refusal }) {
  let outcome = badge("good", "done");
  if (cache) outcome = badge(cache === "hit" ? "good" : "neutral", `cache ${cache}`);
  if (!ok) outcome = badge("bad", replica ? "refused" : "failed");
  if (code === "under_replicated") outcome = badge("warn", "pending");
  if (code === "copied") outcome = badge("good", "done");
  if (code === "replica_gone") outcome = badge("neutral", "unknown");

  return element(
    "li",
    { "data-code": code, "data-cache": cache, "data-replica": replica },
    element("span", {}, description, isRetry && element("small", {}, " (retry)")),
    replica ? replicaName(replica) : element("span"),
    outcome,
    refusal && replica && refusalNote(refusal, replica),
    !ok && element("small", {}, `${reason.charAt(0).toUpperCase()}${reason.slice(1)}.`),
  );
}

/** Say which replica the shown data comes from, or why it could not be read. */
export function showSource({ ok, code, replica, reason }) {
  const source = byId("source");
  source.classList.toggle("bad", !ok);
  source.dataset.code = code ?? "";

  if (ok) render(source, "Read from ", replicaName(replica ?? "a replica"));
  else render(source, `${replica ? `${replica} refused the read` : "The read failed"}: ${reason}.`);
}

// Refreshing

/** Wrap `load` so that its runs never overlap. Any calls during a run cause one more run, and wait for it. */
export function coalesce(load) {
  let current = Promise.resolve();
  let next = null;

  function run() {
    next = null;
    current = load();
    return current;
  }
  return () => (next ??= current.then(run, run));
}

/**
 * Call `refresh` regularly while the page is visible. It returns whether the service has responded.
 *
 * A stream would hold a connection for each tab, and a browser opens only six to one server over HTTP/1.1.
 */
export async function poll(refresh, intervalMs) {
  for (;;) {
    if (document.hidden) await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));

    const isConnected = await refresh().catch(reportError);
    document.body.dataset.connection = isConnected ? "live" : "lost";
    render(byId("connection"), isConnected ? "Connected" : "Reconnecting…");
    await sleep(intervalMs);
  }
}

// A double click acts once. Its second click is dropped for the whole page, because another button may be
// under the pointer by then. Only a button with `data-repeatable`, such as Like, counts each of its own clicks.
let lastControl = null;

addEventListener(
  "click",
  (event) => {
    const control = event.target.closest("button, a");
    const isRepeated = control === lastControl && control?.hasAttribute("data-repeatable");
    const isDoubleClick = event.detail === 2 && !isRepeated;
    lastControl = control;

    if (control && (isDoubleClick || control.getAttribute("aria-disabled") === "true")) {
      event.preventDefault();
      event.stopImmediatePropagation();
    }
  },
  { capture: true },
);

request("GET", "/").then(({ ok, message }) => render(byId("greeting"), ok && message));

// A replica that runs without a load balancer has no dashboard, and `admin-listen` moves it to another address.
fetch("/lb/").then(
  (response) => (byId("dashboard").hidden = !response.ok),
  () => {},
);
