// The list of recent deployments, with a rollback button for each version that is still available.

import { act } from "./actions.js";
import { dateTime, element, elapsed, imageName, setChildren, shortCommit, toSentence } from "./format.js";
import { showVersionOutput } from "./output.js";

const list = document.getElementById("deployment-list");

list.addEventListener("click", ({ target }) => {
  if (target.dataset.act === "output") showVersionOutput(target.value);
  if (target.dataset.act === "roll-back") act("roll-back", target.value);
});

/**
 * Render the list.
 * @param {Object} known - the response of /lb/versions
 * @param {Object} latest - the response of /lb/deploy, which has more details than the list's entry
 */
export function showDeployments({ deployments, versions }, latest) {
  // The version that `serve` starts with has no deployment, and the record of an old version may be gone.
  const unrecorded = versions.filter(({ version }) => !deployments.some((record) => record.version === version));
  const records = deployments.length ? [...deployments, ...unrecorded.map((version) => ({ ...version, state: "done", cause: null }))] : [];

  // A version that was restored has several rows. Only its newest row says that it is current or has a button.
  const remaining = new Map(versions.map((version) => [version.version, version]));
  const rows = records.map((record) => {
    const version = remaining.get(record.version);
    remaining.delete(record.version);
    return renderRow(record, version, latest, hasNewCommit(record, deployments));
  });
  setChildren(list, rows);
}

/** A version that changes only settings keeps the commit of the one before, whose subject would not describe it. */
export function hasNewCommit(record, deployments) {
  // A user's rollback has the same cause as a deployment that a user has cancelled.
  const isRestored = record.cause === "manual" && !["rolling-back", "rolled-back"].includes(record.state);
  if (isRestored || !record.changes.length) return true;

  const previous = deployments.find(({ id, state }) => id < record.id && state === "done");
  return record.commit !== previous?.commit;
}

function renderRow(record, version, latest, showsCommit) {
  const [result, level] = getResult(record);
  const title = element("p", {}, element("b", { text: `Version ${record.version}` }), version?.current ? element("small", { text: " current" }) : "");
  const badge = element("p", {}, element("span", { class: "badge", "data-level": level, text: result }));

  const started = record.started_at ?? record.since;
  const took = record.started_at && record.ended_at ? `, took ${elapsed(record.started_at, record.ended_at)}` : "";
  const when = element("p", { class: "when", text: started ? dateTime(started) + took : "" });

  const details = element("div", { class: "details" }, ...renderDetails(record, version, record.id === latest.id ? latest : {}, showsCommit));
  const actions = element("p", { class: "actions" }, ...renderActions(record, version, latest));
  return element("li", { "data-version": record.version }, title, badge, details, when, actions);
}

/** Return a deployment's result in a word or two, and the level of its badge. */
function getResult({ state, cause, has_failed: hasFailed }) {
  if (state === "failed") return ["rollback failed", "bad"];
  if (state === "rolling-back") return ["rolling back", "busy"];
  if (state === "replacing" || state === "baking") return ["deploying", "busy"];
  if (state === "done") return [cause === "manual" ? "restored" : "deployed", "good"];
  if (cause === "superseded") return ["superseded", "neutral"];
  return hasFailed ? ["failed", "warn"] : ["rolled back", "neutral"];
}

/** Describe the commit, what has changed, and what went wrong. */
function renderDetails(record, version, { checks = [] }, showsCommit) {
  const lines = [];
  if (record.commit && showsCommit) lines.push(element("p", {}, element("code", { text: shortCommit(record.commit) }), ` ${record.commit_subject ?? ""}`));

  const changes = [imageName(version?.image), ...record.changes].filter(Boolean);
  if (changes.length) lines.push(element("p", { class: "changes", title: version?.command, text: changes.join(", ") }));
  if (!lines.length && version?.command) lines.push(element("p", { class: "changes" }, element("code", { text: version.command })));

  if (record.has_failed) lines.push(element("p", { class: "trouble", text: toSentence(record.reason) }));
  for (const check of checks) {
    if (check.outcome === "warning") lines.push(element("p", { class: "trouble", text: `Checked ${check.message}` }));
  }
  return lines;
}

function renderActions(record, version, latest) {
  const button = (action, text, label) => element("button", { "data-act": action, value: record.version, "aria-label": label, text });
  const buttons = [];

  // During a rollout, the old version is still the current one, and it is the only one to roll back to.
  const isRollingOut = ["replacing", "baking"].includes(latest.state);
  const canRollBack = version?.good && version.current === isRollingOut && latest.state !== "rolling-back";
  if (canRollBack) buttons.push(button("roll-back", `Roll back to version ${record.version}…`));

  buttons.push(button("output", "Logs", `Logs of version ${record.version}`));
  return buttons;
}
