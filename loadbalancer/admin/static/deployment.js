// The deployment panel: the stages of the latest deployment, and the versions with their rollback buttons.

import { act } from "./actions.js";
import { call } from "./api.js";
import { dateTime, element, imageName, toSentence, setChildren, setText, shortCommit, time } from "./format.js";
import { showVersionOutput } from "./output.js";

const stages = document.getElementById("stages");
const text = document.getElementById("deployment-text");
const results = document.getElementById("deployment-steps");
const progress = document.getElementById("deployment-progress");
const list = document.getElementById("versions");

/** The CSS class of the last stage, by the deployment's final state. */
const FINAL_STAGE_CLASSES = { done: "past", "rolled-back": "undone", failed: "failed" };

const CHECK_LEVELS = { passed: "good", warning: "warn", failed: "bad" };

/** The number of lines of a running build or release command to show. */
const COMMAND_LINES = 6;

progress.addEventListener("click", ({ target }) => target.matches("button") && showVersionOutput(target.value));
list.addEventListener("click", ({ target }) => target.value && act("roll-back", target.value));

export class Deployment {
  /** @param {function(Object, ?number)} onChange - called with the deployment and the rollback target after each refresh */
  constructor(onChange) {
    this.onChange = onChange;
    this.timer = 0;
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

  show(deployment, { versions, rollback_target: target }) {
    const { state, reason } = deployment;
    this.onChange(deployment, target);
    setChildren(list, versions.map((version) => renderVersion(version, ["replacing", "baking"].includes(state))));
    setText(text, describe(deployment));
    setChildren(results, renderResults(deployment));
    setChildren(progress, renderProgress(deployment));
    if (state === "idle") {
      stages.replaceChildren();
      return;
    }
    const [steps, at] = getStages(deployment);
    const kind = (index) => (index === at ? (FINAL_STAGE_CLASSES[state] ?? "present") : index < at && !reason && "past");
    setChildren(stages, steps.map((title, index) => element("li", { class: kind(index), "aria-current": index === at && "step", text: title })));
  }
}

/** Say what is happening or has happened, and which version visitors get. */
function describe({ state, cause, from, to, since, waiting, lacks_route: lacksRoute }) {
  const subject = `Version ${to.version}${image(to)}`;
  if (state === "idle") return to.version ? `${subject} is the first version.` : "Nothing was deployed.";
  if (state === "done") return `${subject} was deployed on ${dateTime(since)}.`;
  if (state === "failed") return `${subject} could not be rolled back, so it may still get visitors.`;
  if (state === "rolling-back") return `${subject} is being rolled back.`;
  if (waiting) return `${subject} waits until the state can be saved: ${waiting}.`;
  if (state !== "rolled-back") return `${subject} is being deployed. This stage began at ${time(since)}.`;
  const outcome = gotNoVisitors(cause) ? "was not deployed and got no visitors" : "was rolled back";
  if (lacksRoute) return `${subject} ${outcome}. The service has no route, so no version is serving.`;
  const serving = from ? ` Version ${from.version} is ${cause === "manual" ? "serving again" : "still serving"}.` : "";
  return `${subject} ${outcome}.${serving}`;
}

function gotNoVisitors(cause) {
  return ["preparation_failed", "check_failed"].includes(cause);
}

/** List the output of a running command, the page checks, and a failure that no check explains. */
function renderResults({ state, before, checks = [], cause, reason, failure }) {
  const item = (level, message, output) => element("li", { "data-level": level }, message, output ? element("samp", { text: output }) : "");
  const items = checks.map((check) => item(CHECK_LEVELS[check.outcome], `Checked ${check.message} (${check.seconds.toFixed(1)} s)`, check.output));
  if (before?.state === "running") items.push(item(null, "Running the build and release commands", before.output.slice(-COMMAND_LINES).join("\n")));
  const isExplained = state !== "failed" && ["manual", "check_failed"].includes(cause);
  if (reason && !isExplained) items.push(item("bad", toSentence(failure?.summary ?? reason), failure?.output));
  return items;
}

/** Render how many replicas have the new version, or after a failure the button for its output. */
function renderProgress({ state, to, replaced, total }) {
  if (["rolled-back", "failed"].includes(state)) return [element("button", { value: to.version, text: `Output of version ${to.version}` })];
  if (state === "idle" || !total) return [];
  const bar = element("progress", { max: total, value: replaced, "aria-label": "Replicas of the new version" });
  return [bar, element("span", { text: ` ${replaced} of ${total} replicas have version ${to.version}` })];
}

/** Return the stages of a deployment and the index of the current stage. */
function getStages({ state, before, baked, cause }) {
  if (state === "rolled-back" && gotNoVisitors(cause)) return [["Not deployed"], 0];
  if (state === "failed") return [["Rolling back", "Failed"], 1];
  if (state.startsWith("roll")) return [["Rolling back", "Rolled back"], state === "rolled-back" ? 1 : 0];
  const steps = ["Starting and checking", "Monitoring", "Replacing the rest", "Done"];
  const at = { replacing: baked ? 2 : 0, baking: 1, done: 3 }[state];
  return before ? [["Running commands", ...steps], before.state === "running" ? 0 : at + 1] : [steps, at];
}

/** Render one version. During a rollout the old version is still the current one, and can be rolled back to. */
function renderVersion(version, isRollingOut) {
  const since = version.since && `since ${dateTime(version.since)}`;
  const commit = version.commit && `commit ${shortCommit(version.commit)}`;
  const base = version.changes.length && version.compared_with !== version.version - 1 && `compared with version ${version.compared_with}`;
  const details = [version.current && "current", version.rejected && "rolled back", commit, since, ...version.changes, base].filter(Boolean).join(", ");
  const spec = element("code", { text: `${imageName(version.image)} ${version.command}` });
  const rollbackButton = version.good && (isRollingOut || !version.current) ? element("button", { value: version.version, text: `Roll back to version ${version.version}…` }) : "";
  return element("li", {}, element("p", {}, element("b", { text: `Version ${version.version}` }), ` ${details}`, spec), rollbackButton);
}

function image(version) {
  return imageName(version.image) ? ` (${version.image})` : "";
}

/** Return whether a deployment is in progress. */
export function isInProgress(deployment) {
  return ["replacing", "baking", "rolling-back"].includes(deployment.state);
}
