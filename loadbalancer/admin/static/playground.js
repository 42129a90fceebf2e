// @ts-check
// The playground, in which a user sends traffic to the default sample and breaks its replicas.
// The load balancer sends the requests. This page polls their results, which also keeps the session alive.

import { call } from "./api.js";
import { element, milliseconds, number, setChildren, setText, time, toSentence } from "./format.js";
import { CHART_SECONDS, drawResponses, hasFailed } from "./playground-chart.js";
import { Lanes, formatMean } from "./playground-lanes.js";
import { HINTS, INVITATION, Narrator, describeFault, describeSettings } from "./playground-story.js";

/** @typedef {import("./playground-chart.js").Result} Result */
/** @typedef {import("./playground-story.js").Step} Step */
/** @typedef {{sending: boolean, rate: number, users: boolean, policy: string, hedging: boolean}} Settings */
/** @typedef {Settings & {policies: string[], now: number, session: Session | null}} Poll */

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
const MAX_STEPS = 4;

const find = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));
const panel = find("playground");
const foldButton = find("playground-fold");
const sendButton = find("playground-send");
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

  /** @type {Result[]} */
  #results = [];
  /** @type {Map<string, Result>} */
  #users = new Map();
  /** @type {import("./playground-chart.js").Mark[]} */
  #marks = [];
  /** @type {Step[]} */
  #steps = [];

  #narrator = new Narrator();
  #lanes = new Lanes(find("lanes"), find("wires"), (hostname, fault) => this.#inject(hostname, fault));

  /**
   * @param {import("./state.js").State} fleet
   * @param {() => void} onPolicyChange
   */
  constructor(fleet, onPolicyChange) {
    this.fleet = fleet;
    this.onPolicyChange = onPolicyChange;

    const update = (/** @type {Partial<Settings>} */ change) => this.#command("POST", "/lb/playground", change);
    sendButton.addEventListener("click", () => update({ sending: !this.#poll?.sending }));
    rateField.addEventListener("change", () => update({ rate: Number(rateField.value) }));
    usersField.addEventListener("change", () => update({ users: usersField.value === "true" }));
    policyField.addEventListener("change", () => update({ policy: policyField.value }));
    hedgingField.addEventListener("change", () => update({ hedging: hedgingField.checked }));
    find("playground-reset").addEventListener("click", () => this.#command("DELETE", "/lb/playground"));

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
      if (poll?.session) this.#timer = setTimeout(() => this.refresh(), POLL_INTERVAL_MS);
    });
    return this.#queue;
  }

  /** @param {import("./playground-story.js").ReplicaEvent} event */
  addEvent(event) {
    const step = this.#poll && this.#narrator.describe(event);
    if (step) this.#addStep({ ...step, hostname: event.replica, kind: event.event });
  }

  show() {
    const poll = this.#poll;
    panel.hidden = poll === null;
    if (poll === null || document.hidden || panel.classList.contains("folded")) return;

    // The results are known only up to the last poll. With a later time, a delayed poll would look like an outage.
    const now = poll.session ? poll.now : this.#now();
    const recent = this.#results.filter((result) => result.ended_at > now - RECENT_SECONDS);
    this.#lanes.show({
      replicas: [...this.fleet.replicas.values()].sort((a, b) => a.number - b.number),
      heartbeats: this.fleet.heartbeats,
      faults: poll.session?.faults ?? [],
      users: this.#users,
      results: this.#results,
      marks: this.#marks,
      recent,
      now,
      isSending: poll.sending,
      hasAffinity: poll.policy === "consistent-hash",
    });

    const settingMarks = this.#marks.filter((mark) => !mark.hostname);
    drawResponses(clientsChart, this.#results, settingMarks, now);
    showFigures(poll.session, recent, this.#results.findLast(hasFailed));
    showSteps(this.#steps);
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

  /**
   * @param {string} hostname
   * @param {string} fault
   */
  #inject(hostname, fault) {
    // The step is added first, because the load balancer's events may arrive before the response.
    const step = this.#addStep({ ...describeFault(hostname, fault), hostname, kind: fault });
    this.#command("POST", "/lb/playground/faults", { hostname, fault }, step);
  }

  /**
   * @param {string} method
   * @param {string} path
   * @param {object} [body]
   * @param {Step} [step] - is removed if the command fails
   */
  #command(method, path, body, step) {
    this.#queuedCommands++;
    this.#queue = this.#queue.then(async () => {
      await call(method, path, body).catch((/** @type {Error} */ error) => {
        this.#steps = this.#steps.filter((other) => other !== step);
        this.#marks = this.#marks.filter((mark) => mark !== step);
        this.#addStep({ level: "bad", text: toSentence(error.message) });
      });
      this.#queuedCommands--;
      this.refresh();
    });
  }

  /** @param {Poll | null} poll */
  #apply(poll) {
    const before = this.#poll;
    this.#poll = poll;
    this.#polledAt = performance.now();

    const hasSessionEnded = before?.session && before.session.id !== poll?.session?.id;
    if (hasSessionEnded) {
      this.#results = [];
      this.#marks = [];
      this.#steps = [];
      this.#users.clear();
    }

    if (poll?.session) {
      const step = describeSettings(before ?? { ...poll, sending: false }, poll);
      if (step) this.#addStep(step);
      this.#addResults(poll.session.results);
    }

    if (before && before.policy !== poll?.policy) this.onPolicyChange();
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

  /**
   * Add a step to the list and to the charts, and return the entry that they share.
   * @param {Step} step
   */
  #addStep(step) {
    const now = this.#now();
    const entry = { ...step, time: time(new Date()), at: now };

    // The count of missed heartbeats grows in place, so that their cause stays in view.
    const [latest] = this.#steps;
    if (step.kind === "missed" && latest?.kind === "missed" && latest.hostname === step.hostname) this.#steps.shift();
    this.#steps = [entry, ...this.#steps].slice(0, MAX_STEPS);

    this.#marks = this.#marks.filter((mark) => mark.at > now - CHART_SECONDS);
    if (step.label) this.#marks.push(entry);
    return entry;
  }
}

/** @param {Poll} poll */
function showControls(poll) {
  setText(sendButton, poll.sending ? "Stop traffic" : "Start traffic");
  sendButton.classList.toggle("primary", !poll.sending);
  hedgingField.checked = poll.hedging;

  if (!policyField.length) policyField.append(...poll.policies.map((policy) => new Option(policy)));
  select(policyField, poll.policy);
  select(rateField, String(poll.rate));
  select(usersField, String(poll.users));
}

/**
 * Set a field only if its value differs, because that would disturb an open list.
 * @param {HTMLSelectElement} field
 * @param {string} value
 */
function select(field, value) {
  if (field.value !== value) field.value = value;
}

/** @param {Step[]} steps - newest first */
function showSteps([latest = INVITATION, ...earlier]) {
  const sentence = find("story-now");
  sentence.dataset.level = latest.level;
  sentence.dataset.time = latest.time ?? "";
  sentence.dataset.kind = latest.kind ?? "";
  setText(sentence, latest.text);

  const items = earlier.map((step) => element("li", { text: step.text, "data-time": step.time }));
  setChildren(find("story-before"), latest === INVITATION ? HINTS.map((text) => element("li", { text })) : items);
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
