// Helpers that format numbers and times, and that create and update DOM elements.

const integerFormat = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const preciseFormat = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });

/** Format a number with three significant digits, or as an integer from 100 up. Null becomes a dash. */
export function number(value) {
  if (value === null || value === undefined) return "–";
  return Math.abs(value) >= 100 ? integerFormat.format(value) : preciseFormat.format(value);
}

/** Format a fraction as a percentage with one decimal place. */
export function percent(fraction) {
  return fraction === null || fraction === undefined ? "–" : `${(100 * fraction).toFixed(1)} %`;
}

/** Format milliseconds, switching to seconds at 1000 ms. */
export function milliseconds(value) {
  if (value === null || value === undefined) return "–";
  return value >= 1000 ? `${number(value / 1000)} s` : `${number(value)} ms`;
}

/** Format a replica's entry in /lb/usage as [memory, CPU]. Unknown values become a dash. */
export function usage(entry) {
  if (!entry) return ["–", "–"];
  const mebibytes = entry.memory_bytes / 2 ** 20;
  const memory = mebibytes >= 1000 ? `${number(mebibytes / 1024)} GiB` : `${mebibytes.toFixed(mebibytes < 100 ? 1 : 0)} MiB`;
  return [memory, entry.cpu_percent === null ? "–" : `${Math.round(entry.cpu_percent)} %`];
}

/** Abbreviate a Git commit ID, and keep its "-dirty" suffix. */
export function shortCommit(commit) {
  return commit.replace(/^(\w{8})\w+/, "$1");
}

/** Return the name of an image, or an empty string if it has none or the load balancer has generated it. */
export function imageName(image) {
  return image && !image.startsWith("loadbalancer-built:") ? image : "";
}

/** Format the date and time of an ISO 8601 string in the browser's time zone. */
export function dateTime(when) {
  return new Date(when).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "short" });
}

/** Format a duration in its largest unit: 12 s, 5 min, 3 h, 2 d. */
export function duration(seconds) {
  const steps = [[86400, "d"], [3600, "h"], [60, "min"]];
  for (const [size, unit] of steps) if (seconds >= size) return `${Math.floor(seconds / size)} ${unit}`;
  return `${Math.max(0, Math.floor(seconds))} s`;
}

/** Format the time of day of a Date or an ISO 8601 string. */
export function time(when) {
  return new Date(when).toLocaleTimeString("en-GB");
}

/** Replica hues range from teal to pink, which avoids the red for errors and the green for healthy replicas. */
const [FIRST_HUE, HUES] = [180, 150];

/** Alternating lightness offsets, which distinguish replicas with similar hues, such as 2 and 5. */
const LIGHTNESS = [8, -14];

/** Return the colour for a replica number. Consecutive numbers are a golden section of the hue range apart. */
export function colour(number) {
  const hue = FIRST_HUE + ((0.25 + (number - 1) * 0.618034) % 1) * HUES;
  return `hsl(${hue.toFixed(1)}deg 62% calc(var(--replica-lightness) + ${LIGHTNESS[number % 2]}%))`;
}

/**
 * Create an element.
 * @param {string} name - the tag name
 * @param {Object} attributes - the attributes; `text` sets the text content
 * @param {...Node} children - the child nodes
 */
export function element(name, attributes = {}, ...children) {
  const node = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (key === "text") node.textContent = value;
    else if (value !== null && value !== undefined && value !== false) node.setAttribute(key, value === true ? "" : value);
  }
  node.append(...children);
  return node;
}

/** Set an element's text only if it differs, because each change triggers a layout. */
export function setText(target, text) {
  if (target.textContent !== text) target.textContent = text;
}

/** Update an element's children in place. Unchanged nodes are kept, which preserves focus and selection. */
export function setChildren(target, children) {
  children.forEach((child, index) => {
    const old = target.childNodes[index];
    if (!old) target.append(child);
    else if (old.cloneNode().isEqualNode(child.cloneNode())) setChildren(old, [...child.childNodes]);
    else old.replaceWith(child);
  });
  while (target.childNodes.length > children.length) target.lastChild.remove();
}

/** Capitalize a message and end it with a full stop. A leading hostname or identifier is not capitalized. */
export function toSentence(text) {
  return text.replace(/^[a-z](?=[a-z]* )/, (first) => first.toUpperCase()).replace(/[^.!?…]$/, "$&.");
}

/** Return the text that follows a replica's name in a Swarm. Other backends have no nodes. */
export function onNode(node) {
  return node ? ` on ${node}` : "";
}
