// @ts-check
// The playground's hash ring: where the named users are, and which of them the latest change has moved.
// The magnifier below it follows one user.

import { chip, element, setChildren } from "./format.js";
import { describeTimeBefore, renderStretches } from "./playground-stretch.js";
import { describeReplicas, isReturn } from "./ring-changes.js";
import { drawUsers } from "./ring-pictures.js";

/** @typedef {{source: number, target: number, users: string[]}} Move */
/** @typedef {{at: number, joined: Record<number, string>, left: Record<number, string>, moves: Move[]}} Change */

/**
 * @typedef {object} UserRing
 * @property {number} slots
 * @property {import("./playground-experiment.js").Arc[]} arcs - empty if there are too many to draw
 * @property {import("./playground-stretch.js").User[]} users
 * @property {Change[]} changes - oldest first
 * @property {Record<number, string>} hostnames - by replica number
 */

/**
 * @typedef {object} Routing
 * @property {UserRing | null} user_ring
 * @property {boolean} has_user_keys - whether the users' names are the hash keys
 * @property {boolean} has_ring
 * @property {string} policy
 */

/** @typedef {Map<string, import("./playground-chart.js").Result>} LatestResults */

const LEGEND = "A square is a user, whose name is hashed to a fixed slot. The number is that slot's replica.";

/** The magnifier stays with a user for at least this long, although the load bound moves others many times a second. */
const MIN_FOLLOW_MS = 5000;

const picture = /** @type {HTMLElement} */ (document.getElementById("user-ring"));
const magnifier = document.getElementById("user-stretch");
const caption = document.getElementById("user-moves");

/** @param {string} text */
const paragraph = (text) => element("p", { text });

export class UserRingView {
  /** @type {string | null} */
  #clicked = null;
  #lastMoved = { name: "", since: -Infinity };
  #changedAt = 0;

  /**
   * @param {HTMLElement} panel - contains the users' pins on the ring, and their names in the lanes
   * @param {() => void} onChoice
   */
  constructor(panel, onChoice) {
    const choose = (/** @type {Event} */ event) => {
      const user = /** @type {Element} */ (event.target).closest("[data-key], [data-user]");
      if (!user) return;

      event.preventDefault();
      const name = user.getAttribute("data-key") ?? user.getAttribute("data-user");
      this.#clicked = name === this.#clicked ? null : name;
      onChoice();
    };

    panel.addEventListener("click", choose);
    panel.addEventListener("keydown", (event) => {
      if (event.key === "Enter" || event.key === " ") choose(event);
    });
  }

  /** Follow the user who has last moved again. */
  forgetChoice() {
    this.#clicked = null;
  }

  /**
   * @param {Routing} routing
   * @param {LatestResults} results - by user
   */
  show(routing, results) {
    const ring = routing.user_ring;
    if (!ring) {
      setChildren(picture, [paragraph(explainAbsence(routing))]);
      setChildren(magnifier, []);
      setChildren(caption, []);
      return;
    }

    // A crashed replica returns too soon for anyone to read what has moved, so its departure stays in view.
    const [latest, previous] = ring.changes.toReversed();
    const hasReturned = Boolean(previous) && isReturn(previous, latest);
    const change = hasReturned ? previous : latest;
    const moved = change?.moves.flatMap((move) => move.users) ?? [];

    const lines = change ? renderChange(change, moved.length, ring.users.length) : [paragraph(LEGEND)];
    if (hasReturned) {
      const effect = moved.length ? ", and they moved back" : "";
      lines.push(paragraph(`Then ${describeReplicas(latest.joined, "returned")}${effect}.`));
    }
    setChildren(caption, lines);

    this.#lastMoved.name ||= ring.users[0].name;
    this.#noteMoves(moved, latest?.at ?? 0, results);
    const user = ring.users.find(({ name }) => name === (this.#clicked ?? this.#lastMoved.name)) ?? ring.users[0];
    showPicture(drawUsers(ring, moved, change?.at, user.name));

    // A detour explains nothing once the user has another owner.
    const detour = results.get(user.name)?.detour ?? null;
    const ownDetour = detour?.owner === ring.hostnames[user.owner] ? detour : null;
    const earlierTime = latest ? describeTimeBefore(latest, hasReturned) : "";
    setChildren(magnifier, renderStretches(user, ring.hostnames, earlierTime, ownDetour));
  }

  /**
   * @param {string[]} moved - the users whom the ring's latest change has moved
   * @param {number} changedAt
   * @param {LatestResults} results
   */
  #noteMoves(moved, changedAt, results) {
    const isNewChange = changedAt !== this.#changedAt;
    this.#changedAt = changedAt;
    if (!isNewChange && performance.now() - this.#lastMoved.since < MIN_FOLLOW_MS) return;

    const names = isNewChange ? moved : [...results.keys()].filter((name) => results.get(name)?.detour);
    if (!names.length) return;

    const name = names.includes(this.#lastMoved.name) ? this.#lastMoved.name : names[0];
    this.#lastMoved = { name, since: performance.now() };
  }
}

/**
 * Show the ring. A user whose pin is drawn anew keeps the keyboard's focus.
 * @param {Element} drawing
 */
function showPicture(drawing) {
  const focused = picture.querySelector(":focus")?.getAttribute("data-key");
  setChildren(picture, [drawing]);

  const pin = /** @type {SVGElement | null} */ (focused ? picture.querySelector(`[data-key="${focused}"]`) : null);
  pin?.focus({ preventScroll: true });
}

/** @param {Routing} routing */
function explainAbsence({ policy, has_ring: hasRing, has_user_keys: hasUserKeys }) {
  if (!hasRing) return `The policy ${policy} uses no ring.`;
  if (!hasUserKeys) return "These requests are not hashed by a user's name, so the ring shows no users.";
  return "The ring has no replica for the users at present.";
}

/**
 * @param {Change} change
 * @param {number} movedCount
 * @param {number} userCount
 */
function renderChange({ joined, left, moves }, movedCount, userCount) {
  const events = [describeReplicas(joined, "joined"), describeReplicas(left, "left")].filter(Boolean);
  const title = `${events.join(", and ")}: ${movedCount} of ${userCount} users moved.`;

  const items = moves.map(({ source, target, users }) =>
    element("li", {}, chip(source), new Text(" → "), chip(target), new Text(` ${users.join(", ")}`)),
  );
  return [element("b", { text: title }), element("ul", {}, ...items)];
}
