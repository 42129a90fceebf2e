// @ts-check
// Draws an arc around each node, which shrinks until the node's timeout.

import { draw } from "./draw.js";

const RADIUS = 31;

/**
 * @typedef {object} Countdown
 * @property {string} node
 * @property {"deadline" | "timer"} kind
 * @property {number} t The step at which the countdown began.
 * @property {number} due
 * @property {[number, number]} place The center of the node.
 * @property {number} labelY The position of the label, relative to that center.
 */

/**
 * @param {Countdown} countdown
 * @param {number} time
 */
function describeCountdown({ kind, due }, time) {
  const steps = Math.max(0, Math.ceil(due - time));
  if (kind === "timer") return `timer in ${steps}`;
  return steps ? `timeout in ${steps}` : "timed out";
}

/**
 * Return an element for each countdown. The deadline that expires first stands out once half of its time has passed.
 * @param {Countdown[]} countdowns
 * @param {number} time
 */
export function drawCountdowns(countdowns, time) {
  const firstDue = Math.min(...countdowns.filter(({ kind }) => kind === "deadline").map(({ due }) => due));

  return countdowns.map((countdown) => {
    const { node, kind, t, due, place, labelY } = countdown;
    const share = due > time ? (due - time) / (due - t) : 0;

    const label = draw("text", { y: labelY });
    label.textContent = describeCountdown(countdown, time);

    const group = draw("g", { class: "countdown", "data-countdown": node, transform: `translate(${place})` });
    group.classList.toggle("first", kind === "deadline" && due === firstDue && share < 0.5);
    group.append(
      draw("circle", { class: "track", r: RADIUS }),
      draw("circle", { class: "arc", r: RADIUS, pathLength: 1, "stroke-dasharray": `${share} 1` }),
      label,
    );
    return group;
  });
}
