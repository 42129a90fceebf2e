// The event log, newest first.

import { element, time } from "./format.js";
import { formatReason } from "./problem.js";

const MAX_ENTRIES = 200;

const list = document.getElementById("journal");

const EVENT_MESSAGES = {
  adopted: "was already running and was adopted",
  starting: "is starting",
  up: "is up",
  replaced: "was replaced while serving",
  missed: "missed a heartbeat",
  ejected: "is out of rotation",
  readmitted: "is back in rotation",
  down: "is down",
  hung: "hung, and its temporary replacement took over",
  killed: "was killed in a memory restart",
  draining: "is draining",
  gone: "was removed",
};

/** The messages of the event `load`, by the replica's new load. */
const LOAD_MESSAGES = {
  normal: "gets its full share of requests again",
  overloaded: "reports that it is overloaded, so it gets fewer requests",
  draining: "reports that it is draining, so it gets no new requests",
  busy: "misses heartbeats while it handles a request, so it gets no new requests",
  unready: "is out of rotation",
};

const DEPLOYMENT_MESSAGES = {
  replacing: "is being rolled out",
  baking: "is being monitored",
  done: "is deployed",
  "rolling-back": "is being rolled back",
  "rolled-back": "was rolled back",
  failed: "could not be rolled back",
};

const seen = new Set();

/** Add an event unless it is a duplicate. */
export function add(event, id) {
  if (seen.has(id)) return;
  seen.add(id);
  writeEvent(event);
  list.firstElementChild.dataset.event = event.event;
}

function writeEvent(event) {
  if (event.event === "deployment") {
    const reason = event.state === "rolling-back" ? null : (event.failure?.summary ?? event.reason);
    write(event.time, `Version ${event.to.version}`, DEPLOYMENT_MESSAGES[event.state], reason, kindOf(event.state));
  } else if (event.event === "scaling") {
    write(event.time, "Scaling", `${event.before} → ${event.wanted} replicas`, event.reason, "");
  } else if (event.event === "certificate") {
    write(event.time, "Certificate", `${event.name} is ${event.state}`, event.trouble, event.trouble ? "bad" : "good");
  } else if (event.event === "cron") {
    write(event.time, `Cron job ${event.name}`, event.status, event.reason, event.status === "succeeded" ? "good" : "bad");
  } else if (event.replica === undefined) {
    write(event.time, "Requests", `are ${event.event}`, event.reason, event.event === "paused" ? "warn" : "good");
  } else if (event.event === "load") {
    // For any other load, the reason would only repeat the message.
    const reason = event.load === "unready" ? event.reason : null;
    write(event.time, event.replica, LOAD_MESSAGES[event.load], reason, event.load === "normal" ? "good" : "warn");
  } else if (event.event === "explained") {
    const [summary, ...output] = formatReason(event.reason).split("\n");
    write(event.time, event.replica, [`printed this before it went down (${summary}):`, ...output].join("\n"), null, "");
  } else {
    const kind = { down: "bad", ejected: "bad", killed: "bad", missed: "warn", up: "good", readmitted: "good" }[event.event] ?? "";
    write(event.time, event.replica, EVENT_MESSAGES[event.event] ?? event.event, event.reason, kind);
  }
}

function kindOf(state) {
  if (state === "done") return "good";
  if (state === "failed") return "bad";
  return ["rolling-back", "rolled-back"].includes(state) ? "warn" : "";
}

/** Add an entry that comes from the dashboard itself. */
export function addNotice(text, kind = "") {
  write(new Date(), "Dashboard", text, null, kind);
}

function write(when, subject, message, reason, kind) {
  const line = element("li", { class: kind || null }, element("time", { datetime: new Date(when).toISOString(), text: time(when) }));
  line.append(" ", element("b", { text: subject }), ` ${message}${reason ? `: ${formatReason(reason)}` : ""}`);
  list.prepend(line);
  while (list.children.length > MAX_ENTRIES) list.lastElementChild.remove();
  if (seen.size > 2000) seen.clear();
}
