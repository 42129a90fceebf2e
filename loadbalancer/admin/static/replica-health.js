// @ts-check
// A replica's state and its latest heartbeats, as both the table and the playground show them.

import { element, setChildren, setText } from "./format.js";

/**
 * @typedef {object} Replica A row of /lb/replicas.
 * @property {string} hostname
 * @property {number} number
 * @property {string} state
 * @property {string | null} id
 * @property {string} [load]
 * @property {number} [weight]
 * @property {string | null} [condition]
 */

/** @type {Record<string, string>} */
const RESULT_NAMES = { p: "passed", u: "not ready", m: "missed", d: "went down" };

/**
 * Show the most specific word for a replica's state, and return that word.
 * @param {HTMLElement} badge
 * @param {Replica} replica
 */
export function showBadge(badge, { state, load, condition, weight }) {
  const isLoaded = state === "up" && (load === "busy" || load === "overloaded");
  const word = condition ?? (isLoaded ? load : state);

  if (badge.dataset.state !== word) badge.dataset.state = word;
  setText(badge, word === "up" && weight === 0 ? "weight 0" : word);
  return word;
}

/**
 * Draw a mark for each heartbeat.
 * @param {HTMLElement} target
 * @param {string} results - one letter for each heartbeat, oldest first
 */
export function showHeartbeats(target, results = "") {
  if (target.dataset.results === results) return;
  target.dataset.results = results;

  const letters = [...results];
  const marks = letters.map((letter) => element("i", { "data-result": letter }));
  setChildren(target, marks);

  const names = letters.map((letter) => RESULT_NAMES[letter]);
  target.setAttribute("role", "img");
  target.title = `Latest heartbeats, oldest first: ${names.join(", ") || "none yet"}`;
}
