// @ts-check
// The playground's sentences: what the user has done, and what the load balancer has done about it.

/**
 * @typedef {object} Step
 * @property {string} text
 * @property {"good" | "warn" | "bad" | "busy"} level
 * @property {string} [label] - marks the step in a chart
 * @property {string} [hostname] - the replica whose chart gets the mark
 * @property {string} [time]
 * @property {string} [kind] - the event or the fault
 */

/**
 * @typedef {object} ReplicaEvent An event of /lb/events.
 * @property {string} event
 * @property {string} replica
 * @property {string | null} reason
 * @property {number} [missed]
 * @property {string} [load]
 */

/** @type {Record<string, string>} */
const POLICY_EFFECTS = {
  "consistent-hash": "keeps each user on one replica",
  "round-robin": "takes the replicas in turn, however slow they are",
  "weighted-round-robin": "takes the replicas in turn, in proportion to their weights",
  random: "picks any replica, however slow it is",
  "least-connections": "picks the replica with the fewest open requests",
  "power-of-two": "picks the less busy of two random replicas",
  "peak-ewma": "prefers the replicas that have recently responded fastest",
  prequal: "prefers a fast replica among those that are not busy",
};

/**
 * @param {Step["level"]} level
 * @param {string} label
 * @param {string} text
 * @returns {Step}
 */
function step(level, label, text) {
  return { level, label, text };
}

export const INVITATION = step(
  "busy",
  "",
  "Start the traffic, break a replica, and watch what the load balancer does about it.",
);

export const HINTS = [
  "The requests, the replicas and the faults are real. The load balancer is not told what you break.",
  "It sends each replica regular heartbeats: the marks below are green if they passed, and red if they failed.",
  "The traffic, the faults and your choice of policy end soon after you close this page.",
];

/**
 * Describe a change of the controls.
 * @param {import("./playground.js").Settings} before
 * @param {import("./playground.js").Settings} after
 * @returns {Step | null}
 */
export function describeSettings(before, { policy, hedging, sending, users }) {
  if (policy !== before.policy) {
    return step("busy", policy, `With ${policy}, the load balancer ${POLICY_EFFECTS[policy]}.`);
  }
  if (hedging && !before.hedging) {
    return step(
      "busy",
      "hedging",
      "The load balancer now sends a slow request to a second replica too, and uses the first good response.",
    );
  }
  if (!hedging && before.hedging) {
    return step("busy", "no hedging", "The load balancer now waits for the replica that it chose first.");
  }
  if (!sending) return before.sending ? step("busy", "", "The traffic has stopped.") : null;
  if (before.sending && users === before.users) return null;

  const isKeyless = policy === "consistent-hash" && !users;
  const effect = isKeyless ? "spreads the requests, and prefers lightly loaded replicas" : POLICY_EFFECTS[policy];
  return step("busy", "", `The load balancer ${effect}. Now break a replica.`);
}

/**
 * Describe a click on one of a replica's buttons.
 * @param {string} name - the replica's hostname
 * @param {string} fault
 * @returns {Step}
 */
export function describeFault(name, fault) {
  switch (fault) {
    case "crash":
      return step("warn", "", `You crashed ${name}.`);
    case "freeze":
      return step("warn", "frozen", `You froze ${name}: it still runs, but responds to nothing.`);
    case "slow":
      return step(
        "warn",
        "slowed",
        `You slowed ${name} down, but it still passes its heartbeats. Try the policy peak-ewma, or hedging.`,
      );
    case "fail":
      return step("warn", "failing", `You made ${name} fail each request with a 500. It still passes its heartbeats.`);
    default:
      return step(
        "good",
        "healed",
        `You healed ${name}. If it was ejected or slow, the load balancer may avoid it a little longer.`,
      );
  }
}

/** Turns the load balancer's events into sentences. What an `up` means depends on the events before it. */
export class Narrator {
  /** @type {Map<string, "down" | "busy" | "sidelined">} */
  #conditions = new Map();

  /**
   * @param {ReplicaEvent} event
   * @returns {Step | null}
   */
  describe({ event, replica: name, reason, missed, load }) {
    // The replica's own output follows the reason, and stays in the list of events.
    const cause = reason?.split("; last output: ")[0];

    switch (event) {
      case "missed": {
        const heartbeats = missed && missed > 1 ? `${missed} heartbeats in a row` : "a heartbeat";
        return step("warn", "", `The load balancer noticed that ${name} missed ${heartbeats}.`);
      }
      case "down":
        this.#conditions.set(name, "down");
        return step(
          "bad",
          "down",
          `${name} is down (${cause}), so the load balancer stops using it and starts a replacement.`,
        );
      case "load":
        return this.#describeLoad(name, load, cause);
      case "starting":
        return this.#conditions.has(name) ? null : step("busy", "", `The load balancer is starting ${name}.`);
      case "up":
        return this.#describeUp(name);
      case "hung":
        this.#conditions.delete(name);
        return step(
          "good",
          "",
          `The old ${name} never responded again, so the load balancer stops it and keeps the replacement.`,
        );
      case "ejected":
        return step("bad", "ejected", `The load balancer sends ${name} no requests for now: it is ${cause}.`);
      case "readmitted":
        return step("busy", "back", `The ejection of ${name} is over, so the load balancer tries it again.`);
      case "replaced":
        return step("good", "replaced", `A new ${name} is ready, so the load balancer switched to it.`);
      case "gone":
        this.#conditions.delete(name);
        return step("busy", "", `The load balancer let ${name} finish its requests, and removed it.`);
      default:
        return null;
    }
  }

  /**
   * @param {string} name
   * @param {string} [load]
   * @param {string} [cause]
   */
  #describeLoad(name, load, cause) {
    if (load === "busy") {
      this.#conditions.set(name, "busy");
      return step(
        "bad",
        "taken out",
        `${name} keeps missing heartbeats, so the load balancer sets it aside in case it recovers, and starts a replacement.`,
      );
    }
    if (load === "normal") {
      this.#conditions.delete(name);
      return step("good", "back", `${name} passes its heartbeats again, so the load balancer gives its requests back.`);
    }
    return step("warn", "", `The load balancer sends ${name} fewer requests or none: ${cause}.`);
  }

  /** @param {string} name */
  #describeUp(name) {
    const condition = this.#conditions.get(name);
    this.#conditions.delete(name);

    if (condition === undefined) {
      return step(
        "good",
        "joined",
        `${name} passed a heartbeat, so the load balancer gives it a share of the requests.`,
      );
    }
    if (condition === "sidelined") {
      return step(
        "good",
        "back",
        `The old ${name} responds again, so the load balancer returns to it and stops the replacement.`,
      );
    }

    // A busy instance keeps running beside its replacement, in case it recovers.
    if (condition === "busy") this.#conditions.set(name, "sidelined");
    return step(
      "good",
      "replaced",
      `A new ${name} passed its first heartbeat, so the load balancer gives it the old one's requests.`,
    );
  }
}
