// The latest deployment in the banner: its stages while it runs, and its result for a while afterwards.

import { call } from "./api.js";
import { hasNewCommit, showDeployments } from "./deployment-list.js";
import { element, imageName, setChildren, setText, toSentence } from "./format.js";
import { renderOutput, splitOutput } from "./problem.js";

const CHECK_LEVELS = { passed: "good", warning: "warn", failed: "bad" };

/** The number of lines of a running build or release command to show. */
const COMMAND_LINES = 6;

/** How long the banner shows the result of a deployment. */
const RESULT_DURATION_MS = 5 * 60 * 1000;

const find = (id) => document.getElementById(id);

export class Deployment {
  /** @param {function(Object, ?number)} onChange - called with the deployment and the rollback target after each refresh */
  constructor(onChange) {
    this.onChange = onChange;
    this.timer = 0;
    this.hideTimer = 0;
    this.isPolling = false;
  }

  /** Fetch the deployment's state after a delay in milliseconds. Calls are debounced. */
  refresh(delay = 200) {
    clearTimeout(this.timer);
    this.isPolling = true;
    const timer = setTimeout(async () => {
      const deployment = await call("GET", "/lb/deploy").catch(() => null);
      const known = await call("GET", "/lb/versions").catch(() => null);
      if (timer !== this.timer) return;

      this.isPolling = false;
      if (deployment && known) this.show(deployment, known);
      if (!deployment || !known || isInProgress(deployment)) this.refresh(1000);
    }, delay);
    this.timer = timer;
  }

  show(deployment, known) {
    this.onChange(deployment, known.rollback_target);
    showDeployments(known, deployment);

    const banner = find("deployment");
    const isRunning = isInProgress(deployment);
    banner.dataset.stage = deployment.state;
    document.body.classList.toggle("deploying", isRunning);

    setText(find("deployment-text"), describe(deployment, summarize(deployment, known.deployments)));
    setChildren(find("stages"), isRunning ? renderStages(deployment) : []);
    setChildren(find("deployment-progress"), isRunning ? renderProgress(deployment) : []);
    setChildren(find("deployment-steps"), isRunning ? renderResults(deployment) : []);

    clearTimeout(this.hideTimer);
    const remaining = deployment.since ? Date.parse(deployment.since) + RESULT_DURATION_MS - Date.now() : 0;
    banner.hidden = !isRunning && remaining <= 0;
    if (!isRunning) this.hideTimer = setTimeout(() => (banner.hidden = true), remaining);
  }
}

/** Return the subject of a deployment's commit, or its changes if it has no commit of its own. */
function summarize(deployment, records) {
  // A rollback is reported as the reversal of an earlier deployment, whose record has the commit.
  const record = records.find(({ id, version }) => id <= deployment.id && version === deployment.to.version);
  if (!record?.commit) return null;
  return hasNewCommit(record, records) ? record.commit_subject : record.changes.join(", ");
}

/** Say what is happening or has happened, and which version the service has. */
function describe({ state, cause, from, to, checks, waiting, lacks_route: lacksRoute }, summary) {
  const detail = summary ?? imageName(to.image);
  const subject = `Version ${to.version}${detail ? ` (${detail})` : ""}`;
  const verb = cause === "manual" ? "restored" : "deployed";

  if (state === "idle") return "";
  if (state === "done") return `${subject} was ${verb}.`;
  if (state === "failed") return `${subject} could not be rolled back, so it may still get visitors.`;
  if (state === "rolling-back") return `${subject} is being rolled back.`;
  if (waiting) return `${subject} waits until the state can be saved: ${waiting}.`;
  if (state !== "rolled-back") return `${subject} is being ${verb}.`;

  const wasRejected = ["preparation_failed", "check_failed"].includes(cause);
  const hasNeverStarted = ["start_failed", "replica_down"].includes(cause) && !checks;
  let outcome = hasNeverStarted ? "failed and was not deployed" : "was rolled back";
  if (wasRejected) outcome = "was not deployed";

  if (lacksRoute) return `${subject} ${outcome}. The service has no route, so no version is serving.`;
  // Only the status knows whether that version serves, because its replicas may have gone down meanwhile.
  const kept = from ? ` The service ${cause === "manual" ? "is back" : "stays"} at version ${from.version}.` : "";
  return `${subject} ${outcome}.${kept}`;
}

/** List the stages of a deployment that is rolling forward. A rollback has only one. */
function renderStages({ state, before, baked }) {
  if (state === "rolling-back") return [];

  const titles = ["Starting and checking", "Monitoring", "Replacing the rest"];
  let current = state === "baking" ? 1 : baked ? 2 : 0;
  if (before) {
    titles.unshift("Running commands");
    current = before.state === "running" ? 0 : current + 1;
  }

  return titles.map((text, index) => {
    if (index === current) return element("li", { class: "present", "aria-current": "step", text });
    return element("li", { class: index < current && "past", text });
  });
}

function renderProgress({ to, replaced, total }) {
  if (!total) return [];
  const bar = element("progress", { max: total, value: replaced, "aria-label": "Replicas of the new version" });
  return [bar, element("span", { text: ` ${replaced} of ${total} replicas have version ${to.version}` })];
}

/** List the page checks, the output of a running command, and a failure that no check explains. */
function renderResults({ before, checks = [], cause, reason, failure }) {
  const item = (level, message, output) => element("li", { "data-level": level }, message, renderOutput(output));
  const items = checks.map((check) => item(CHECK_LEVELS[check.outcome], `Checked ${check.message}`, splitOutput(check.output)));

  if (before?.state === "running" && before.output.length) items.push(item(null, "", before.output.slice(-COMMAND_LINES)));
  if (reason && !["manual", "check_failed"].includes(cause)) items.push(item("warn", toSentence(failure?.summary ?? reason), splitOutput(failure?.output)));
  return items;
}

/** Return whether a deployment is in progress. */
export function isInProgress(deployment) {
  return ["replacing", "baking", "rolling-back"].includes(deployment.state);
}
