// Helpers that format numbers and times, and that create and update DOM elements.

const integerFormat = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const preciseFormat = new Intl.NumberFormat("en", { maximumSignificantDigits: 2 });

/** How long the page shows a failure that has not come back. The charts cover the same time. */
export const RECENT_MS = 5 * 60 * 1000;

/** Format a number with two significant digits, or as an integer from 10 up. Null becomes a dash. */
export function number(value) {
  if (value === null || value === undefined) return "–";
  return Math.abs(value) >= 10 ? integerFormat.format(value) : preciseFormat.format(value);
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

/** Format the time between two ISO 8601 strings: under 1 s, 12 s, 2 min 5 s. */
export function elapsed(start, end) {
  const seconds = Math.round((Date.parse(end) - Date.parse(start)) / 1000);
  if (seconds < 1) return "under 1 s";
  return seconds < 60 ? `${seconds} s` : `${Math.floor(seconds / 60)} min ${seconds % 60} s`;
}

/** Format a number with its noun: 1 slot, 2 slots. */
export function count(amount, noun) {
  return `${number(amount)} ${noun}${amount === 1 ? "" : "s"}`;
}

/** The number of replica colours in the style sheet. */
export const REPLICA_COLOURS = 10;

/** Return the value of `data-colour` for a replica's number. */
export function colourIndex(replica) {
  return (replica - 1) % REPLICA_COLOURS;
}

/** Create the mark of a replica: its number on its colour. The number tells replicas apart without the colour. */
export function chip(replica) {
  return element("span", { class: "chip", "data-colour": colourIndex(replica), text: replica });
}

/** Create a replica's mark followed by its hostname. */
export function replicaName({ number: replica, hostname }) {
  return element("span", { class: "replica" }, chip(replica), element("span", { class: "host", text: hostname }));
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

/** Matches a terminal's escape sequences and control characters, and the marks that override the direction of text. */
const CONTROLS = /\x1b(\[[0-?]*[ -/]*[@-~]|[\]PX^_][^\x07\x1b\n]*(\x07|\x1b\\)|[ -/]*[0-~])|[^\P{Cc}\t\n]|[\u202a-\u202e\u2066-\u2069]/gu;

/** Return a program's output without its colours, and without anything that could hide or reorder text. */
export function toPlainText(output) {
  return output.replace(/\r(?=[^\r\n])/g, "\n").replace(CONTROLS, "");
}

/** Return the text that follows a replica's name in a Swarm. Other backends have no nodes. */
export function onNode(node) {
  return node ? ` on ${node}` : "";
}
