// @ts-check
// The results of the playground's experiment: for each run, its settings, its ring and a bar for each replica.

import { colourIndex, count, element, number, percent, replicaName, setChildren } from "./format.js";
import { FAULT_NAMES } from "./playground-lanes.js";
import { drawArcs, drawShares } from "./ring-pictures.js";

/** @typedef {{slot: number, length: number, number: number}} Arc */
/** @typedef {{name: string, slots: number, virtual_servers: number, arcs: Arc[]}} Ring */

/**
 * @typedef {object} ReplicaResult
 * @property {string} hostname
 * @property {number | null} number - null if the replica was added during the run
 * @property {string | null} fault
 * @property {number | null} share - its fraction of the ring
 * @property {number} requests
 * @property {number} weight
 */

/**
 * @typedef {object} Run
 * @property {number} number
 * @property {"running" | "done" | "stopped"} state
 * @property {string} policy
 * @property {number} load_factor
 * @property {string} hash_on
 * @property {boolean} hedging
 * @property {Ring | null} ring
 * @property {ReplicaResult[]} replicas
 * @property {number} total
 * @property {number} completed
 * @property {number} failed
 * @property {boolean} has_rotation_changed
 */

let shownRuns = "";

/** @param {Run[]} runs - oldest first */
export function showRuns(runs) {
  const encoded = JSON.stringify(runs);
  if (encoded === shownRuns) return;

  shownRuns = encoded;
  setChildren(document.getElementById("runs"), runs.map(renderRun));
}

/** @param {Run} run */
function renderRun(run) {
  const { ring, replicas, completed, total } = run;
  const progress = element("progress", { value: completed, max: total, "aria-label": "Completed requests" });

  return element(
    "li",
    { "data-run": run.number, "data-state": run.state },
    element("h3", { text: `Run ${run.number}: ${ring ? `${ring.name} ring` : run.policy}` }),
    element("p", { text: describeSettings(run) }),
    ring ? renderRing(ring, replicas) : element("figure", { text: "This policy uses no ring." }),
    element("p", { class: "outcome", text: describeOutcome(run) }, ...(run.state === "running" ? [progress] : [])),
    element("ul", {}, ...replicas.map((replica) => renderBar(replica, completed))),
  );
}

/** @param {Run} run */
function describeSettings({ ring, replicas, hedging, load_factor: factor, hash_on: hashOn }) {
  const settings = [count(replicas.filter((replica) => replica.number).length, "replica")];
  if (ring) settings.push(factor ? `load bound ${factor} × the average` : "no load bound");
  if (hashOn !== "request-id") settings.push(`key ${hashOn}`);
  if (hedging) settings.push("hedging");

  for (const { hostname, fault, weight } of replicas) {
    if (weight !== 1) settings.push(`${hostname} with weight ${weight}`);
    if (fault) settings.push(`${hostname} ${FAULT_NAMES[fault]}`);
  }
  return settings.join(", ");
}

/** @param {Run} run */
function describeOutcome({ state, completed, failed, has_rotation_changed: hasChanged }) {
  const outcome = `${state === "stopped" ? "Stopped after " : ""}${count(completed, "request")}, ${number(failed)} failed`;
  return hasChanged ? `${outcome}. Replicas joined or left the rotation meanwhile.` : outcome;
}

/**
 * @param {Ring} ring
 * @param {ReplicaResult[]} allReplicas
 */
function renderRing(ring, allReplicas) {
  const replicas = allReplicas.filter((replica) => replica.share !== null);
  const draw = ring.arcs.length ? drawArcs : drawShares;
  return element("figure", {}, draw({ ...ring, replicas }), element("figcaption", { text: explain(ring, replicas) }));
}

/**
 * Say how the virtual servers divide the ring.
 * @param {Ring} ring
 * @param {ReplicaResult[]} replicas
 */
function explain({ arcs, slots, virtual_servers: virtualServers }, replicas) {
  if (!arcs.length) {
    const largest = percent(Math.max(...replicas.map((replica) => replica.share ?? 0)));
    return `A replica of weight 1 has ${number(virtualServers)} arcs, too many to draw, so they are added up here. No replica owns more than ${largest} of the slots.`;
  }

  const [longest] = arcs.toSorted((a, b) => b.length - a.length);
  const owner = replicas.find((replica) => replica.number === longest.number)?.hostname;
  const gap = `${number(longest.length)} of ${number(slots)} slots`;

  if (arcs.length > 2 && longest.length > slots / 2) {
    return `The hash function has crowded all virtual servers into one part of the ring. The gap of ${gap} goes to the first dot after it, which is ${owner}'s.`;
  }
  return `The widest gap between two virtual servers has ${gap}, and goes to ${owner}.`;
}

/**
 * @param {ReplicaResult} replica
 * @param {number} completed
 */
function renderBar(replica, completed) {
  const { hostname, requests } = replica;
  const fraction = requests / (completed || 1);

  return element(
    "li",
    { "data-replica": hostname, "data-colour": replica.number && colourIndex(replica.number), title: hostname },
    replica.number ? replicaName(replica) : element("span", { class: "host", text: hostname }),
    element("progress", { value: fraction, "aria-hidden": "true" }),
    element("span", { class: "requests", text: number(requests) }),
    element("b", { text: percent(fraction) }),
  );
}
