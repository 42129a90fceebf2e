// @ts-check
// The results of the playground's experiment: for each run, its settings, its ring and a bar for each replica.

import { colourIndex, count, element, number, percent, replicaName, setChildren, setText } from "./format.js";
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

/**
 * @typedef {object} Settings
 * @property {string} policy
 * @property {string} policy_summary
 * @property {boolean} has_ring
 * @property {boolean} bounded
 * @property {Run[]} experiments - oldest first
 */

/** @typedef {{hostname: string, number: number | null, share: number | null}} Share */
/** @typedef {Omit<Ring, "name"> & {ring: string | null, replicas: Share[]}} CurrentRing */

/** This many cards fit side by side. */
const MAX_CARDS = 4;

const RING_RULE =
  "The policy consistent-hash places each replica on a ring many times, as virtual servers. " +
  "A request's random ID is hashed to a slot, and goes clockwise to the next virtual server.";

const BOUND_RULE = "With the load bound, it skips a replica that has too many requests waiting.";

let shownCards = "";

/**
 * @param {Settings} settings
 * @param {CurrentRing | null} ring - the latest response of /lb/ring
 */
export function showExperiment(settings, ring) {
  const { policy, experiments: runs } = settings;
  setText(document.getElementById("experiment-note"), explainPolicy(settings));

  // A ring that no run has used yet appears as soon as it is chosen.
  const isNew = ring?.ring && ring.replicas.length && !runs.some((run) => run.ring?.name === ring.ring);
  const preview =
    settings.has_ring && isNew && runs.length < MAX_CARDS && runs.at(-1)?.state !== "running" ? ring : null;

  const encoded = JSON.stringify([runs, preview, policy]);
  if (encoded === shownCards) return;
  shownCards = encoded;

  const cards = runs.map(renderRun);
  if (preview) {
    // The response also has a key, whose marker belongs to the panel of the ring.
    const { arcs, slots, virtual_servers } = preview;
    cards.push(renderPreview(`${preview.ring} ring`, renderRing({ arcs, slots, virtual_servers }, preview.replicas)));
  } else if (!runs.length && !settings.has_ring) {
    cards.push(renderPreview(policy, renderNoRing()));
  }
  setChildren(document.getElementById("runs"), cards);
}

/** @param {Settings} settings */
function explainPolicy({ policy, policy_summary: summary, has_ring: hasRing, bounded }) {
  if (!hasRing) return `The policy ${policy} ${summary}. The ring and the load bound do not apply to it.`;
  return bounded ? `${RING_RULE} ${BOUND_RULE}` : RING_RULE;
}

/**
 * @param {string} title
 * @param {HTMLElement} figure
 */
function renderPreview(title, figure) {
  return element(
    "li",
    { class: "preview" },
    element("h3", { text: `Next run: ${title}` }),
    element("p", { text: "No requests have been sent yet." }),
    figure,
  );
}

function renderNoRing() {
  return element("figure", { text: "This policy uses no ring." });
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
    ring ? renderRing(ring, replicas) : renderNoRing(),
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
 * @param {Omit<Ring, "name">} ring
 * @param {Share[]} allReplicas
 */
function renderRing(ring, allReplicas) {
  const replicas = allReplicas.filter((replica) => replica.share !== null);
  const draw = ring.arcs.length ? drawArcs : drawShares;
  return element("figure", {}, draw({ ...ring, replicas }), element("figcaption", { text: explain(ring, replicas) }));
}

/**
 * Say how the virtual servers divide the ring.
 * @param {Omit<Ring, "name">} ring
 * @param {Share[]} replicas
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
