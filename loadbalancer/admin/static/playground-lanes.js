// @ts-check
// The playground's diagram: one lane for each replica, with its users, its responses and its buttons.

import { chip, colourIndex, element, milliseconds, setChildren, setText } from "./format.js";
import { drawResponses } from "./playground-chart.js";
import { showBadge, showHeartbeats } from "./replica-health.js";

/** @typedef {import("./playground-chart.js").Result} Result */
/** @typedef {import("./replica-health.js").Replica} Replica */
/** @typedef {{hostname: string, id: string, fault: string}} Fault */
/** @typedef {{waiting: number, avoided: string | null}} Load */

/**
 * @typedef {object} Scene
 * @property {Replica[]} replicas - sorted by number
 * @property {Record<string, string>} heartbeats
 * @property {Fault[]} faults
 * @property {Record<string, Load>} loads
 * @property {Map<string, Result>} users - each user's latest response from a replica
 * @property {Result[]} results
 * @property {Result[]} recent - the results of the last few seconds
 * @property {import("./playground-chart.js").Mark[]} marks
 * @property {number} now
 * @property {boolean} isSending
 * @property {boolean} isExperimentRunning
 * @property {boolean} hasAffinity - whether the policy keeps users in place, so that a move deserves an animation
 */

const BUTTONS = { crash: "Crash", freeze: "Freeze", slow: "Slow", fail: "Fail", none: "Heal" };

/** @type {Record<string, string>} */
export const FAULT_NAMES = { freeze: "frozen", slow: "slow", fail: "failing" };

/** @type {Record<string, string>} */
const AVOIDANCE_REASONS = {
  failures: "its latest requests failed",
  rate_limits: "it responds with 429",
  unanswered: "unanswered requests",
  load_bound: "it is at its load bound",
};

/** A lane has room for this many dots. The number below them counts all waiting requests. */
const MAX_DOTS = 24;

/** More lanes than this scroll, and have no wires. */
const MAX_WIRED_LANES = 6;

const MOVE_MS = 450;

const reducedMotion = matchMedia("(prefers-reduced-motion: reduce)");

/**
 * Format the mean latency of some results.
 * @param {Result[]} results
 */
export function formatMean(results) {
  const seconds = results.reduce((sum, result) => sum + result.seconds, 0);
  return milliseconds(results.length ? (1000 * seconds) / results.length : null);
}

/**
 * Say why a replica has no recent responses.
 * @param {Scene} scene
 */
function explainNoResponses({ isSending, isExperimentRunning }) {
  if (isExperimentRunning) return "the experiment is running";
  return isSending ? "no responses" : "no traffic from the playground";
}

class Lane {
  badge = element("span", { class: "badge" });
  heartbeats = element("span", { class: "beats" });
  fault = element("b", { class: "fault" });
  users = element("div", { class: "users" });
  share = element("small");
  dots = element("span");
  waiting = element("span");
  wire = document.createElementNS("http://www.w3.org/2000/svg", "path");
  canvas = document.createElement("canvas");

  /**
   * @param {Replica} replica
   * @param {(hostname: string, fault: string) => void} inject
   */
  constructor({ hostname, number }, inject) {
    this.buttons = Object.entries(BUTTONS).map(([fault, text]) => {
      const button = element("button", {
        "data-fault": fault,
        "aria-label": `${text} ${hostname}`,
        text,
      });
      button.addEventListener("click", () => {
        if (button.getAttribute("aria-disabled") !== "true") inject(hostname, fault);
      });
      return button;
    });

    const name = element(
      "div",
      {},
      chip(number),
      element("b", { class: "name", title: hostname, text: hostname }),
      this.badge,
    );
    this.wire.dataset.colour = String(colourIndex(number));
    this.element = element(
      "li",
      { class: "lane", "data-lane": hostname, "data-colour": colourIndex(number) },
      element("div", { class: "health" }, name, element("div", {}, this.heartbeats, this.fault)),
      element("div", { class: "served" }, this.users, this.share),
      element("div", { class: "queue" }, this.dots, this.waiting),
      this.canvas,
      element("div", { class: "faults" }, ...this.buttons),
    );
  }

  /**
   * @param {Replica} replica
   * @param {Scene} scene
   */
  show(replica, scene) {
    const { hostname } = replica;
    const state = showBadge(this.badge, replica);
    showHeartbeats(this.heartbeats, scene.heartbeats[hostname]);
    this.#showFaults(replica, scene, state);

    const recent = scene.recent.filter((result) => result.replica === hostname);
    const share = recent.length / (scene.recent.length || 1);
    const summary = `${Math.round(100 * share)} % of responses, in ${formatMean(recent)}`;
    const responses = recent.length ? summary : explainNoResponses(scene);

    const { waiting = 0, avoided = null } = scene.loads[hostname] ?? {};
    setText(this.share, avoided ? `Avoided: ${AVOIDANCE_REASONS[avoided]}` : responses);
    this.share.classList.toggle("avoided", avoided !== null);

    // A single request gets only its dot. Its number would flicker beside every healthy replica.
    const dots = Array.from({ length: Math.min(waiting, MAX_DOTS) }, () => element("i"));
    setChildren(this.dots, dots);
    setText(this.waiting, waiting > 1 ? `${waiting} waiting` : "");

    const isOut = replica.state !== "up" || replica.load === "busy";
    this.element.classList.toggle("out", isOut);
    this.wire.classList.toggle("out", isOut);
    this.wire.setAttribute("stroke-width", String(isOut ? 2 : Math.round(2 + 20 * share)));
  }

  /**
   * @param {Replica} replica
   * @param {Scene} scene
   * @param {string} state
   */
  #showFaults(replica, scene, state) {
    // A frozen instance keeps running for a while beside its replacement. Events abbreviate the ID.
    const faults = scene.faults.filter(({ hostname }) => hostname === replica.hostname);
    const own = faults.find(({ id }) => replica.id && id.startsWith(replica.id))?.fault;
    const earlier = faults.length ? "replaced" : "";
    setText(this.fault, own ? FAULT_NAMES[own] : earlier);
    this.element.classList.toggle("faulty", own !== undefined);

    // A button with `disabled` would lose the keyboard's focus.
    const isRunning = !["starting", "down", "draining"].includes(state);
    for (const button of this.buttons) {
      const { fault } = button.dataset;
      const isPossible = fault === "none" ? faults.length : isRunning;
      button.setAttribute("aria-disabled", String(!isPossible || scene.isExperimentRunning));
      button.classList.toggle("active", fault === own);
    }
  }
}

export class Lanes {
  /** @type {Map<string, Lane>} */
  #lanes = new Map();
  /** @type {Map<string, HTMLElement>} */
  #users = new Map();

  /**
   * @param {HTMLElement} list
   * @param {Element} wires - the SVG element between the load balancer and the lanes
   * @param {(hostname: string, fault: string) => void} inject
   */
  constructor(list, wires, inject) {
    this.list = list;
    this.wires = wires;
    this.inject = inject;
  }

  /** @param {Scene} scene */
  show(scene) {
    for (const [hostname, lane] of this.#lanes) {
      if (scene.replicas.some((replica) => replica.hostname === hostname)) continue;
      lane.element.remove();
      lane.wire.remove();
      this.#lanes.delete(hostname);
    }

    scene.replicas.forEach((replica, index) => {
      const lane = this.#lanes.get(replica.hostname) ?? this.#addLane(replica, index);
      lane.show(replica, scene);
    });
    this.list.classList.toggle("many", scene.replicas.length > MAX_WIRED_LANES);

    this.#placeUsers(scene);
    this.#drawVisibleLanes(scene);
  }

  /**
   * @param {Replica} replica
   * @param {number} index
   */
  #addLane(replica, index) {
    const lane = new Lane(replica, this.inject);
    this.#lanes.set(replica.hostname, lane);
    this.list.insertBefore(lane.element, this.list.children[index] ?? null);
    this.wires.append(lane.wire);
    return lane;
  }

  /** @param {Scene} scene */
  #drawVisibleLanes({ results, marks, now }) {
    const frame = this.list.getBoundingClientRect();
    const width = this.wires.clientWidth;

    for (const [hostname, lane] of this.#lanes) {
      const box = lane.element.getBoundingClientRect();
      if (box.bottom < frame.top || box.top > frame.bottom) continue;

      const from = this.wires.clientHeight / 2;
      const to = box.top - frame.top + box.height / 2;
      lane.wire.setAttribute("d", `M0 ${from}C${width / 2} ${from} ${width / 2} ${to} ${width} ${to}`);

      const ownResults = results.filter((result) => result.replica === hostname);
      const ownMarks = marks.filter((mark) => mark.hostname === hostname);
      drawResponses(lane.canvas, ownResults, ownMarks, now);
    }
  }

  /** @param {Scene} scene */
  #placeUsers({ users, hasAffinity }) {
    for (const [name, tag] of this.#users) {
      if (users.has(name)) continue;
      tag.remove();
      this.#users.delete(name);
    }

    for (const [name, { replica }] of users) {
      const lane = this.#lanes.get(replica ?? "");
      if (!lane) continue;

      // A user keeps the colour of its first replica, so that those who have moved stand out.
      const tag =
        this.#users.get(name) ??
        element("span", { "data-user": name, "data-colour": lane.element.dataset.colour, text: name });
      this.#users.set(name, tag);
      if (tag.parentElement === lane.users) continue;

      if (hasAffinity) move(tag, lane.users);
      else lane.users.append(tag);
    }
  }
}

/**
 * Move an element to another parent, with an animation.
 * @param {HTMLElement} tag
 * @param {HTMLElement} parent
 */
function move(tag, parent) {
  const before = tag.isConnected ? tag.getBoundingClientRect() : null;
  for (const animation of tag.getAnimations()) animation.cancel();
  parent.append(tag);
  if (before === null || reducedMotion.matches) return;

  const after = tag.getBoundingClientRect();
  const offset = `${before.x - after.x}px ${before.y - after.y}px`;
  tag.animate({ translate: [offset, "0 0"] }, { duration: MOVE_MS, easing: "ease-out" });
}
