// @ts-check
// The playground, in which a user sends traffic to the default sample and breaks its replicas.
// The load balancer sends the requests. This page polls their results, which also keeps the session alive.

import { call } from "./api.js";
import { milliseconds, number, setChildren, setText, toSentence } from "./format.js";
import { CHART_SECONDS, drawResponses, hasFailed } from "./playground-chart.js";
import { showExperiment } from "./playground-experiment.js";
import { Lanes, formatMean } from "./playground-lanes.js";
import { UserRingView } from "./playground-ring.js";
import { showStory } from "./playground-story.js";

/** @typedef {import("./playground-chart.js").Result} Result */
/** @typedef {import("./playground-story.js").Sentence} Sentence */

/**
 * @typedef {object} Poll
 * @property {boolean} sending
 * @property {number} rate
 * @property {boolean} users
 * @property {string} policy
 * @property {string} policy_summary - completes a sentence that begins with the policy's name
 * @property {string[]} policies
 * @property {string} ring
 * @property {string[]} rings
 * @property {boolean} has_ring - whether the policy uses the ring
 * @property {boolean} has_user_keys
 * @property {import("./playground-ring.js").UserRing | null} user_ring
 * @property {boolean} bounded
 * @property {boolean} hedging
 * @property {number} now
 * @property {Session | null} session
 * @property {import("./playground-story.js").Step[]} steps
 * @property {string[]} waits
 * @property {string | null} outage - says that every replica is broken
 * @property {string} next_click
 * @property {string} next_run
 * @property {string[]} clicked - the replicas whose latest trouble comes from a click
 * @property {Record<string, import("./playground-lanes.js").Load>} lanes
 * @property {number} queued - the requests that no replica can take
 * @property {import("./playground-experiment.js").Run[]} experiments
 * @property {number} resets
 * @property {boolean} resetting
 */

/**
 * @typedef {object} Session
 * @property {string} id
 * @property {number} completed
 * @property {number} failed
 * @property {number} in_flight
 * @property {number} retries
 * @property {number} hedges
 * @property {Result[]} results - those since the previous poll
 * @property {import("./playground-lanes.js").Fault[]} faults
 */

const POLL_INTERVAL_MS = 200;
const RECENT_SECONDS = 3;

/** How long the page says why a command was refused. */
const REFUSAL_SECONDS = 8;

/** @type {Sentence} */
const RESETTING = { kind: "reset", level: "busy", text: "Resetting: new replicas are replacing the used ones…" };

const RUN_SUGGESTION = "Wait for the run to end, or click Stop the run.";

const find = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));
const panel = find("playground");
const foldButton = find("playground-fold");
const sendButton = find("playground-send");
const runButton = find("playground-run");
const viewButton = find("playground-view");
const ringField = /** @type {HTMLSelectElement} */ (find("playground-ring"));
const boundedField = /** @type {HTMLInputElement} */ (find("playground-bounded"));
const rateField = /** @type {HTMLSelectElement} */ (find("playground-rate"));
const usersField = /** @type {HTMLSelectElement} */ (find("playground-users"));
const policyField = /** @type {HTMLSelectElement} */ (find("playground-policy"));
const hedgingField = /** @type {HTMLInputElement} */ (find("playground-hedging"));
const clientsChart = /** @type {HTMLCanvasElement} */ (find("playground-all"));

export class Playground {
  /** @type {Poll | null} */
  #poll = null;
  #polledAt = 0;
  #timer = 0;
  /** Polls and commands run one after the other, so that no response brings an outdated state. */
  #queue = Promise.resolve();
  #isPollQueued = false;
  #queuedCommands = 0;
  #isResetting = false;

  /** @type {Result[]} */
  #results = [];
  /** @type {Map<string, Result>} */
  #users = new Map();
  /** @type {(Sentence & {at: number}) | null} */
  #refusal = null;

  #ring = new UserRingView(panel, () => this.show());
  #lanes = new Lanes(find("lanes"), find("wires"), (hostname, fault) =>
    this.#command("POST", "/lb/playground/faults", { hostname, fault }),
  );

  /**
   * @param {import("./state.js").State} fleet
   * @param {() => void} onRoutingChange
   * @param {() => void} onReset - is also called after a reset in another tab
   */
  constructor(fleet, onRoutingChange, onReset) {
    this.fleet = fleet;
    this.onRoutingChange = onRoutingChange;
    this.onReset = onReset;

    const update = (/** @type {Partial<Poll>} */ change) => this.#command("POST", "/lb/playground", change);
    sendButton.addEventListener("click", () => update({ sending: !this.#poll?.sending }));
    rateField.addEventListener("change", () => update({ rate: Number(rateField.value) }));
    usersField.addEventListener("change", () => update({ users: usersField.value === "true" }));
    policyField.addEventListener("change", () => update({ policy: policyField.value }));
    hedgingField.addEventListener("change", () => update({ hedging: hedgingField.checked }));
    ringField.addEventListener("change", () => update({ ring: ringField.value }));
    boundedField.addEventListener("change", () => update({ bounded: boundedField.checked }));

    runButton.addEventListener("click", () => {
      // The button is blocked until the next poll has given it its new label.
      if (runButton.ariaDisabled) return;
      runButton.ariaDisabled = "true";
      this.#command(isRunning(this.#poll) ? "DELETE" : "POST", "/lb/playground/experiment");
    });
    viewButton.addEventListener("click", () => {
      toggleView();
      this.show();
    });
    find("playground-reset").addEventListener("click", () => this.#reset());

    find("lanes").addEventListener("scroll", () => this.show());
    foldButton.addEventListener("click", () => this.#fold(!panel.classList.contains("folded")));
    this.#fold(localStorage.getItem("playground") === "folded");
  }

  /** Fetch the state. While a session runs, this repeats by itself. */
  refresh() {
    if (this.#isPollQueued) return this.#queue;

    this.#isPollQueued = true;
    this.#queue = this.#queue.then(async () => {
      this.#isPollQueued = false;
      const known = this.#poll?.session;
      const query = known ? `?session=${known.id}&after=${known.completed}` : "";

      // The header reports a lost connection, and the next status that arrives resumes the polls.
      const poll = await call("GET", `/lb/playground${query}`, undefined).catch(() => undefined);
      if (poll !== undefined) this.#apply(poll);

      clearTimeout(this.#timer);
      if (poll?.session || poll?.resetting) this.#timer = setTimeout(() => this.refresh(), POLL_INTERVAL_MS);
    });
    return this.#queue;
  }

  /** Fetch the sentence for a replica's event. During a session, the next poll brings it. */
  followEvent() {
    if (this.#poll && !this.#poll.session) this.refresh();
  }

  /** Return the path of the status. The playground's own leaves out the clicked faults, which the story explains. */
  getStatusPath() {
    return this.#poll?.clicked.length ? "/lb/playground/status" : "/lb/status";
  }

  show() {
    const poll = this.#poll;
    panel.hidden = poll === null;
    if (poll === null || document.hidden || panel.classList.contains("folded")) return;

    const isExperiment = panel.classList.contains("experiment");
    const suggestion = isExperiment ? poll.next_run : poll.next_click;
    showStory(this.#listSentences(poll), poll.waits, isRunning(poll) ? RUN_SUGGESTION : suggestion, isExperiment);

    if (isExperiment) showExperiment(poll, this.fleet.ring);
    else this.#showTraffic(poll);
  }

  /** @param {Poll} poll */
  #listSentences({ steps, outage, resetting }) {
    if (resetting || this.#isResetting) return [RESETTING];

    /** @type {Sentence[]} */
    const sentences = outage ? [...steps, { kind: "outage", level: "bad", text: outage }] : steps;

    // What happens after a refusal outdates it, as the end of a run does.
    const refusal = this.#refusal;
    const isCurrent = refusal && this.#now() - refusal.at < REFUSAL_SECONDS && steps.every(({ at }) => at < refusal.at);
    return isCurrent ? [...sentences, refusal] : sentences;
  }

  /** @param {Poll} poll */
  #showTraffic(poll) {
    this.#ring.show(poll, this.#users);

    const marks = poll.steps.filter((step) => step.label);

    // The results are known only up to the last poll. With a later time, a delayed poll would look like an outage.
    const now = poll.session ? poll.now : this.#now();
    const recent = this.#results.filter((result) => result.ended_at > now - RECENT_SECONDS);
    this.#lanes.show({
      replicas: [...this.fleet.replicas.values()].sort((a, b) => a.number - b.number),
      heartbeats: this.fleet.heartbeats,
      faults: poll.session?.faults ?? [],
      users: this.#users,
      results: this.#results,
      marks,
      loads: poll.lanes,
      recent,
      now,
      isSending: poll.sending,
      isExperimentRunning: isRunning(poll),
      hasAffinity: poll.has_ring,
    });

    const settingMarks = marks.filter((mark) => !mark.hostname);
    drawResponses(clientsChart, this.#results, settingMarks, now);
    showFigures(poll.session, recent, this.#results.findLast(hasFailed));
    setText(find("playground-queued"), poll.queued ? `${number(poll.queued)} queued` : "");
  }

  /** Return the time on the load balancer's clock. */
  #now() {
    return (this.#poll?.now ?? 0) + (performance.now() - this.#polledAt) / 1000;
  }

  /** @param {boolean} isFolded */
  #fold(isFolded) {
    panel.classList.toggle("folded", isFolded);
    foldButton.setAttribute("aria-expanded", String(!isFolded));
    localStorage.setItem("playground", isFolded ? "folded" : "open");
    this.show();
  }

  async #reset() {
    if (this.#isResetting) return;
    this.#isResetting = true;
    this.show();

    // A reset takes seconds, so it stays out of the queue, and the polls show its progress.
    await this.#queue;
    await this.#send("DELETE", "/lb/playground");
    await this.refresh();

    this.#isResetting = false;
    this.show();
  }

  /**
   * @param {string} method
   * @param {string} path
   * @param {object} [body]
   */
  #command(method, path, body) {
    this.#queuedCommands++;
    this.#queue = this.#queue.then(async () => {
      await this.#send(method, path, body);
      this.#queuedCommands--;
      this.refresh();
    });
  }

  /**
   * @param {string} method
   * @param {string} path
   * @param {object} [body]
   */
  async #send(method, path, body) {
    this.#refusal = null;
    const at = this.#now();
    await call(method, path, body).catch((/** @type {Error} */ error) => {
      this.#refusal = { kind: "refusal", level: "bad", text: toSentence(error.message), time: Date.now() / 1000, at };
    });
  }

  /** @param {Poll | null} poll */
  #apply(poll) {
    const before = this.#poll;
    this.#poll = poll;
    this.#polledAt = performance.now();
    this.fleet.clicked = poll?.clicked ?? [];
    this.fleet.isExperimentRunning = isRunning(poll);
    if (!before && isRunning(poll)) toggleView();

    const hasSessionEnded = before?.session && before.session.id !== poll?.session?.id;
    if (hasSessionEnded) {
      this.#results = [];
      this.#users.clear();
    }

    if (poll?.session) this.#addResults(poll.session.results);

    if (before && (before.policy !== poll?.policy || before.ring !== poll.ring || before.bounded !== poll.bounded)) {
      this.onRoutingChange();
    }
    if (before && poll && poll.resets > before.resets) {
      this.#ring.forgetChoice();
      this.onReset();
    }
    if (poll && this.#queuedCommands === 0) showControls(poll);
    this.show();
  }

  /** @param {Result[]} results */
  #addResults(results) {
    const oldest = this.#now() - CHART_SECONDS;
    this.#results = [...this.#results, ...results].filter((result) => result.ended_at > oldest);

    // A late response to an earlier request does not say where the user is now.
    const sentAt = (/** @type {Result} */ result) => result.ended_at - result.seconds;
    for (const result of results) {
      if (result.user === null || result.replica === null) continue;

      const latest = this.#users.get(result.user);
      if (!latest || sentAt(result) > sentAt(latest)) this.#users.set(result.user, result);
    }
    if (!this.#poll?.users) this.#users.clear();
  }
}

/** @param {Poll | null} poll */
function isRunning(poll) {
  return poll?.experiments.at(-1)?.state === "running";
}

function toggleView() {
  setText(viewButton, panel.classList.toggle("experiment") ? "Back to the replicas" : "Experiment");
}

/** @param {Poll} poll */
function showControls(poll) {
  setText(sendButton, poll.sending ? "Stop traffic" : "Start traffic");
  sendButton.classList.toggle("primary", !poll.sending);
  setText(runButton, isRunning(poll) ? "Stop the run" : "Send 10,000 requests");
  runButton.classList.toggle("primary", !isRunning(poll));
  runButton.ariaDisabled = null;
  hedgingField.checked = poll.hedging;
  boundedField.checked = poll.bounded;

  offer(policyField, poll.policies);
  offer(ringField, poll.rings);
  select(policyField, poll.policy);
  select(ringField, poll.ring);
  select(rateField, String(poll.rate));
  select(usersField, String(poll.users));

  for (const control of [sendButton, rateField, usersField, policyField, hedgingField]) {
    control.toggleAttribute("disabled", isRunning(poll));
  }
  ringField.disabled = boundedField.disabled = isRunning(poll) || !poll.has_ring;

  // Another ring also moves the named users, so both views show it.
  ringField.parentElement?.classList.toggle("for-experiment", poll.ring === "default");
}

/**
 * @param {HTMLSelectElement} field
 * @param {string[]} names
 */
function offer(field, names) {
  const options = names.map((name) => new Option(name));
  setChildren(field, options);
}

/**
 * Set a field only if its value differs, because that would disturb an open list.
 * @param {HTMLSelectElement} field
 * @param {string} value
 */
function select(field, value) {
  if (field.value !== value) field.value = value;
}

/**
 * @param {Session | null} session
 * @param {Result[]} recent
 * @param {Result} [failure] - the latest request that has failed
 */
function showFigures(session, recent, failure) {
  setText(find("playground-completed"), number(session?.completed ?? 0));
  setText(find("playground-failed"), number(session?.failed ?? 0));
  find("playground-failed").classList.toggle("bad", Boolean(session?.failed));
  setText(find("playground-retries"), number(session?.retries ?? 0));
  setText(find("playground-hedges"), number(session?.hedges ?? 0));
  setText(find("playground-waiting"), number(session?.in_flight ?? 0));

  const slowest = Math.max(...recent.map((result) => 1000 * result.seconds));
  setText(find("playground-mean"), formatMean(recent));
  setText(find("playground-slowest"), milliseconds(recent.length ? slowest : null));

  let note = "All responses, as the clients saw them.";
  if (failure) {
    note += ` ✕ is a failure; the last was ${failure.status || "no response"} from ${failure.replica ?? "the load balancer"}.`;
  }
  setText(find("playground-note"), note);
}
