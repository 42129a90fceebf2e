// @ts-check
// Draws each response as a bar on a time axis. The bar's height is the latency that the client saw.

/**
 * @typedef {object} Result What the client of one request saw.
 * @property {number} ended_at - in seconds, on the load balancer's clock
 * @property {number} seconds
 * @property {string | null} user
 * @property {string | null} replica
 * @property {number} status - 0 if the connection failed
 * @property {import("./playground-stretch.js").Detour | null} detour - why the request left its owner
 */

/** @typedef {import("./playground-story.js").Step} Mark */

export const CHART_SECONDS = 30;

/** A response that takes this long fills the chart's height. */
const FULL_HEIGHT_SECONDS = 0.5;

const LABEL_HEIGHT = 13;

/** @param {Result} result */
export function hasFailed(result) {
  return result.status !== 200;
}

/**
 * @param {HTMLCanvasElement} canvas
 * @param {Result[]} results
 * @param {Mark[]} marks - oldest first
 * @param {number} now - the time at the right edge
 */
export function drawResponses(canvas, results, marks, now) {
  const { clientWidth: width, clientHeight: height } = canvas;
  const context = canvas.getContext("2d");
  if (!context || !width) return;

  canvas.width = width * devicePixelRatio;
  canvas.height = height * devicePixelRatio;
  context.scale(devicePixelRatio, devicePixelRatio);
  context.font = "11px system-ui, sans-serif";
  context.textBaseline = "top";

  // Both terms are rounded, so that all bars move by the same number of pixels and none flickers.
  const scale = width / CHART_SECONDS;
  const toX = (/** @type {number} */ at) => width - 2 + Math.round(at * scale) - Math.round(now * scale);
  const style = getComputedStyle(canvas);

  // The square root keeps a response of a few milliseconds visible beside one that takes a hundred times as long.
  context.fillStyle = style.color;
  for (const result of results.filter((other) => !hasFailed(other))) {
    const fraction = Math.min(1, Math.sqrt(result.seconds / FULL_HEIGHT_SECONDS));
    const barHeight = Math.max(4, Math.round(fraction * (height - LABEL_HEIGHT)));
    context.fillRect(toX(result.ended_at), height - barHeight, 2, barHeight);
  }

  // Failures in quick succession share a cross, because overlapping ones would be illegible.
  let lastCrossX = -Infinity;
  context.fillStyle = style.getPropertyValue("--bad");
  for (const result of results.filter(hasFailed)) {
    const x = toX(result.ended_at);
    if (x < lastCrossX + 9) continue;

    lastCrossX = x;
    context.clearRect(x - 4, height - 24, 10, 12);
    context.fillText("✕", x - 4, height - 23);
  }

  // The labels have one row above the bars. A label gives way to later ones by moving to the left of its line,
  // and is left out if it would lose touch with that line or be cut off.
  let freeWidth = width;
  for (const { at, label, level } of marks.toReversed()) {
    const x = toX(at);
    context.fillStyle = style.getPropertyValue(level === "busy" ? "--accent" : `--${level}`);
    context.fillRect(x, LABEL_HEIGHT, 1, height);

    const labelWidth = Math.ceil(context.measureText(label).width) + 6;
    const left = Math.min(x, freeWidth - labelWidth);
    if (left < 0 || x > freeWidth) continue;

    freeWidth = left - 1;
    context.fillRect(left, 0, labelWidth, LABEL_HEIGHT);
    context.fillStyle = style.getPropertyValue("--card");
    context.fillText(label, left + 3, 1);
  }
}
