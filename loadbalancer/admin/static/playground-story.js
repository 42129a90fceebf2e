// @ts-check
// Shows the playground's sentences. The load balancer writes them, so the page needs none of its rules.

import { element, setChildren, setText, time } from "./format.js";

/**
 * @typedef {object} Sentence
 * @property {string} text
 * @property {"good" | "warn" | "bad" | "busy"} level
 * @property {string} kind - the event, the fault or the control
 * @property {number} [time] - the Unix time in seconds
 */

/** @typedef {Sentence & {label: string, hostname: string, at: number}} Step */

/** The number of lines below the latest sentence. */
const MAX_LINES = 3;

const INVITATION = "Break a replica, and watch what the load balancer does about it.";

const EXPERIMENT_INVITATION = "How evenly do the replicas share 10,000 requests with random IDs?";

const HINTS = [
  "The requests, the replicas and the faults are real. The load balancer is not told what you break.",
  "It sends each replica regular heartbeats: the replica's marks are green if they passed, and red if they failed.",
  "The traffic, the faults and your choice of policy end soon after you close this page.",
];

const headline = /** @type {HTMLElement} */ (document.getElementById("story-now"));

/** @param {Sentence} [sentence] */
function formatTime(sentence) {
  return sentence?.time ? time(1000 * sentence.time) : "";
}

/**
 * @param {Sentence[]} sentences - oldest first
 * @param {string[]} waits - what the load balancer is waiting for
 * @param {string} suggestion - what to click next
 * @param {boolean} isExperiment - whether the page shows the experiment
 */
export function showStory(sentences, waits, suggestion, isExperiment) {
  const [latest, ...earlier] = sentences.toReversed();
  headline.dataset.level = latest?.level ?? "busy";
  headline.dataset.kind = latest?.kind ?? "";
  headline.dataset.time = formatTime(latest);
  setText(headline, latest?.text ?? (isExperiment ? EXPERIMENT_INVITATION : INVITATION));

  const lines = [
    ...waits.map((text) => element("li", { text, class: "wait", "data-time": "now" })),
    ...earlier.map((sentence) => element("li", { text: sentence.text, "data-time": formatTime(sentence) })),
    ...(latest ? [] : HINTS).map((text) => element("li", { text, class: "intro" })),
  ];
  setChildren(document.getElementById("story-before"), lines.slice(0, MAX_LINES));
  setText(document.getElementById("story-next"), suggestion);
}
