// @ts-check
// Draws the nodes of `bookings` with their copies of one booking, and the database behind them. Each copy, arrow and
// row stands for something that a node has reported.

import { badge, getColour } from "/page.js";
import { element, svgElement } from "/page/dom.js";

/**
 * @typedef {"hit" | "miss" | "overdue" | "expired" | "evicted" | "invalidated" | "written"} Kind
 * @typedef {{time: number, kind: Kind, version: number | null}} JournalEvent
 * @typedef {JournalEvent & {node: string, previous?: Kind}} NodeEvent `previous` is the node's last event of the cache.
 * @typedef {{state: string, version: number}} Booking
 *
 * @typedef {object} Report The response to `GET /caches/NUMBER`.
 * @property {string} node
 * @property {{version: number, is_expired: boolean} | null} copy
 * @property {JournalEvent[]} events - oldest first
 *
 * @typedef {{x: number, y: number}} Point
 */

/** @type {Record<Kind, {label: string, level: string}>} */
const KINDS = {
  hit: { label: "hit", level: "good" },
  miss: { label: "miss", level: "warn" },
  overdue: { label: "miss", level: "warn" },
  expired: { label: "expiry", level: "neutral" },
  evicted: { label: "eviction", level: "neutral" },
  invalidated: { label: "invalidation", level: "bad" },
  written: { label: "write", level: "neutral" },
};

/** @type {Partial<Record<Kind, string>>} Why a node had no copy, by its previous event. */
const MISS_CAUSES = {
  invalidated: "had dropped its outdated copy",
  expired: "had only an expired copy",
  evicted: "had evicted its copy",
};

const WIDTH = 330;
const ROW_HEIGHT = 39;
const NODE = { left: 70, width: 138, height: 35 };
const CLIENT_WIDTH = 34;
const DATABASE = { width: 80, height: 76 };
const MAX_NAME_LENGTH = 16;
const LISTED_EVENTS = 12;

/**
 * Return the latest event in words, the drawing, and the list of events.
 *
 * @param {Report[]} reports
 * @param {(Booking & {title: string}) | undefined} booking - the watched one, as the database has it
 */
export function cacheView(reports, booking) {
  const events = reports
    .flatMap(listEvents)
    .sort((a, b) => a.time - b.time)
    .reverse()
    .slice(0, LISTED_EVENTS);

  const [latest] = events;
  const invitation = booking
    ? "Press Look up twice. Then change the booking, and look it up again."
    : "Hold a seat, and see its booking travel from the database into a cache.";
  const verdict = element(
    "div",
    { id: "verdict", class: "verdict", role: "status", "data-level": latest ? KINDS[latest.kind].level : "neutral" },
    element("b", {}, latest ? capitalize(KINDS[latest.kind].label) : "Each node has a cache of its own"),
    element("p", {}, latest ? explain(latest) : invitation),
  );

  const caption = booking?.title ?? "No booking yet";
  const list = element(
    "ol",
    { id: "messages", class: "list", tabindex: 0, "aria-label": "Events", "data-empty": "Nobody has looked it up." },
    events.map(eventRow),
  );
  return [
    verdict,
    element(
      "div",
      { class: "gossip" },
      element("div", {}, element("h3", { title: caption }, caption), drawNodes(reports, events, booking)),
      element("div", {}, element("h3", {}, "Events ", element("small", {}, "newest first")), list),
    ),
  ];
}

/** @param {string} text */
const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/**
 * @param {Report} report
 * @returns {NodeEvent[]}
 */
function listEvents({ node, events }) {
  return events.map((event, index) => {
    const previous = events.slice(0, index).findLast(({ kind }) => kind !== "written")?.kind;
    return { ...event, node, previous };
  });
}

/** @param {NodeEvent} event */
function explain({ kind, node, version, previous }) {
  const cause = (previous && MISS_CAUSES[previous]) ?? "had no copy in its cache";
  return {
    hit: `${node} had version ${version} in its cache, so it did not read the database.`,
    miss: `${node} ${cause}, so it fetched the booking from the database.`,
    overdue: `${node} had not checked its copy's version in time, so it read the database.`,
    expired: `The copy of ${node} was too old, so it dropped it.`,
    evicted: `The cache of ${node} was full, so it dropped its copy.`,
    invalidated: `The booking changed in the database, so ${node} dropped its copy of version ${version}.`,
    written: `${node} wrote version ${version} to the database.`,
  }[kind];
}

/** @param {NodeEvent} event */
function eventRow(event) {
  const { label, level } = KINDS[event.kind];
  return element(
    "li",
    { "data-kind": event.kind, "data-node": event.node },
    element("b", {}, event.node),
    element("small", {}, new Date(1000 * event.time).toLocaleTimeString("en-GB")),
    badge(level, label),
    element("span", { class: "contents" }, explain(event)),
  );
}

/**
 * Return the events that get arrows: the latest one, and for an invalidation also the write that has caused it.
 *
 * @param {NodeEvent[]} events - newest first
 */
function selectDrawnEvents(events) {
  const count = events.findIndex(({ kind }) => kind !== "invalidated");
  if (count < 0) return events;
  return events.slice(0, count === 0 || events[count].kind === "written" ? count + 1 : count);
}

/**
 * @param {Report[]} reports
 * @param {NodeEvent[]} events - newest first
 * @param {Booking | undefined} booking
 */
function drawNodes(reports, events, booking) {
  const height = Math.max(DATABASE.height + 4, reports.length * ROW_HEIGHT);
  const client = { x: CLIENT_WIDTH + 1, y: height / 2 };
  const database = { x: WIDTH - DATABASE.width - 1, y: height / 2 };
  const drawn = selectDrawnEvents(events);

  const rows = reports.map((report, index) => {
    const offset = index - (reports.length - 1) / 2;
    const y = height / 2 + offset * ROW_HEIGHT;

    // The links arrive side by side, so that an arrowhead belongs to one of them.
    const fan = offset / reports.length;
    const front = [
      { x: client.x, y: client.y + 24 * fan },
      { x: NODE.left, y },
    ];
    const back = [
      { x: NODE.left + NODE.width, y },
      { x: database.x, y: database.y + 56 * fan },
    ];

    // The node that has written drops its own copy, and needs no word from the database.
    const own = drawn.filter(({ node }) => node === report.node);
    const write = own.find(({ kind }) => kind === "written");

    return svgElement(
      "g",
      { "data-key": report.node },
      svgElement(
        "g",
        { class: "link" },
        [front, back].map(([from, to]) => svgElement("line", { x1: from.x, y1: from.y, x2: to.x, y2: to.y })),
      ),
      drawNode(report, y, own[0]),
      (write ? [write] : own).map((event) => drawEvent(event, front, back)),
    );
  });

  return svgElement(
    "svg",
    { id: "network", viewBox: `0 0 ${WIDTH} ${height}`, role: "group", "aria-label": "The caches and the database" },
    svgElement("rect", { x: 1, y: client.y - 16, width: CLIENT_WIDTH, height: 32, rx: 8 }),
    svgElement("text", { x: 1 + CLIENT_WIDTH / 2, y: client.y + 4 }, "You"),
    drawDatabase(database, booking),
    rows,
  );
}

/**
 * @param {Report} report
 * @param {number} y
 * @param {NodeEvent} [event] - the node's event that is drawn
 */
function drawNode({ node, copy }, y, event) {
  const name = node.length > MAX_NAME_LENGTH ? `…${node.slice(1 - MAX_NAME_LENGTH)}` : node;

  let [state, text] = ["empty", "no copy"];
  if (copy?.is_expired) [state, text] = ["dropped", `expired: version ${copy.version}`];
  else if (copy && event?.kind === "miss") [state, text] = ["cached", `fetched: version ${copy.version}`];
  else if (copy) [state, text] = ["cached", `cache: version ${copy.version}`];
  else if (event?.kind === "invalidated") [state, text] = ["dropped", `cache: version ${event.version}`];

  return svgElement(
    "g",
    {
      "data-holder": node,
      "data-copy": state,
      "data-colour": getColour(node),
      "data-level": event && KINDS[event.kind].level,
      transform: `translate(${NODE.left + NODE.width / 2} ${y})`,
    },
    svgElement("rect", { x: -NODE.width / 2, y: -NODE.height / 2, width: NODE.width, height: NODE.height, rx: 8 }),
    svgElement("text", { y: -3 }, name),
    svgElement("text", { y: 12, class: "copy" }, text),
  );
}

/**
 * @param {Point} left - the middle of its left side
 * @param {Booking | undefined} booking
 */
function drawDatabase(left, booking) {
  const [rx, side] = [DATABASE.width / 2, DATABASE.height / 2 - 7];
  const arc = (/** @type {number} */ x, /** @type {number} */ y) => `A${rx} 7 0 0 0 ${x} ${y}`;
  const outline = `M${rx} ${-side}${arc(-rx, -side)}V${side}${arc(rx, side)}ZM${-rx} ${-side}${arc(rx, -side)}`;

  return svgElement(
    "g",
    { id: "database", transform: `translate(${left.x + rx} ${left.y})` },
    svgElement("path", { d: outline }),
    svgElement("text", { y: -8 }, "Database"),
    booking && svgElement("text", { y: 9, class: "copy" }, `version ${booking.version}`),
    booking && svgElement("text", { y: 24, class: "state" }, booking.state),
  );
}

/**
 * Draw the way of an event's data. Its dots move once, when the event's element is created.
 *
 * @param {NodeEvent} event
 * @param {Point[]} front - the link from the client to the node
 * @param {Point[]} back - the link from the node to the database
 */
function drawEvent({ kind, time }, front, back) {
  const [toClient, fromDatabase] = [front.toReversed(), back.toReversed()];
  const ways = {
    hit: [toClient],
    miss: [fromDatabase, toClient],
    overdue: [fromDatabase, toClient],
    invalidated: [fromDatabase],
    written: [front, back],
    expired: [],
    evicted: [],
  }[kind];

  const arrows = ways.map(([from, to], index) => {
    const length = Math.hypot(to.x - from.x, to.y - from.y);
    const degrees = (Math.atan2(to.y - from.y, to.x - from.x) * 180) / Math.PI;

    return svgElement(
      "g",
      { transform: `translate(${from.x} ${from.y}) rotate(${degrees})` },
      svgElement("path", { class: "arrow", d: `M0 0H${length - 3}l-8 -4v8l8 -4` }),
      svgElement("circle", { r: 6, style: `--from: 0px; --to: ${length}px; animation-delay: ${0.7 * index}s` }),
    );
  });

  const attributes = { "data-key": `${kind} ${time}`, "data-kind": kind, "data-level": KINDS[kind].level };
  return svgElement("g", { class: "link", ...attributes }, arrows);
}
