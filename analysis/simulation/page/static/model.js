// The run that a trace tells, as an index: messages, operations and the state of each node at any time.
// Pure: it knows nothing of the document. The replay fills it at once, the live page event by event.

import { Variables, byNumber, lastAt } from "./variables.js";

export const GATEWAY = "gateway";

/** Number of ended messages that `underWay` looks at: the page shows a time a little before the last event. */
const RECENT = 1000;

/** A value of the trace as people write it; `null` is Python's None. */
export function show(value) {
  if (value === null || value === undefined) return "None";
  if (typeof value === "boolean") return value ? "True" : "False";
  if (Array.isArray(value)) return `[${value.map(show).join(", ")}]`;
  return typeof value === "object" ? `{${stored(value, ": ").join(", ")}}` : String(value);
}

/** The values of a storage, each with its name. */
export const stored = (storage, sign = " = ") => Object.entries(storage).map(([name, value]) => name + sign + show(value));

/** A text, cut if it is long. */
export const brief = (text, most) => (text.length > most ? text.slice(0, most - 1) + "…" : text);

/** A time of the trace as people read it. */
export const showTime = (time) => String(Math.round(time * 100) / 100);

export class Run {
  constructor() {
    this.header = { seed: null, algorithm: "", nodes: [], clients: [], settings: {} };
    this.trace = []; // all events, including those that `events` does not list
    this.events = [];
    this.end = 0;
    this.gateway = false;
    this.messages = new Map();
    this.moving = new Map(); // the messages that are under way at the end
    this.arrived = []; // ids of the messages that have ended last
    this.effects = new Map(); // id of a message: ids of the messages that its receipt caused
    this.operations = new Map();
    this.calls = new Map(); // client: its operations
    this.states = new Map(); // node: [{t, state}], each until the next
    this.storages = new Map(); // node: [{t, storage}]
    this.skews = new Map(); // node: [{t, factor, offset}]
    this.timeouts = new Map(); // node: [{t, kind, due}]
    this.variables = new Variables();
    this.types = []; // the types of messages, in the order of their first use
    this.errors = [];
    this.leaders = [];
    this.partitions = [{ t: 0, groups: null }];
    this.slow = [];
    this.verdict = null;
  }

  static of(events) {
    const run = new Run();
    for (const event of events) run.add(event);
    return run;
  }

  /** Take the next event of the trace. Events of an unknown kind only stand in the list. */
  add(event) {
    this.trace.push(event);
    if (!["run", "variables", "timeout", "client"].includes(event.e)) this.events.push(event);
    if (event.t !== undefined) this.end = Math.max(this.end, event.t);
    const take = this["on_" + event.e];
    if (take) take.call(this, event);
  }

  on_run(event) {
    this.header = event;
    for (const node of event.nodes) this.states.set(node, [{ t: 0, state: "up" }]);
    for (const node of event.nodes) this.storages.set(node, []);
    for (const node of event.nodes) this.skews.set(node, []);
  }

  on_send(event) {
    if (!this.types.includes(event.type)) this.types.push(event.type);
    this.gateway ||= event.from === GATEWAY || event.to === GATEWAY;
    this.start({ ...event, sent: event.t, of: null });
    if (event.cause === null || event.cause === undefined) return;
    if (!this.effects.has(event.cause)) this.effects.set(event.cause, []);
    this.effects.get(event.cause).push(event.id);
  }

  on_duplicate(event) {
    const first = this.messages.get(event.of);
    if (!first) return;
    this.start({ ...first, ...event, sent: event.t });
  }

  start(message) {
    const started = { ...message, ended: null, fate: "under way", why: null };
    this.messages.set(message.id, started);
    this.moving.set(message.id, started);
  }

  on_receive(event) {
    this.endMessage(event, "received", null);
  }

  on_lose(event) {
    this.endMessage(event, "lost", event.why);
  }

  endMessage(event, fate, why) {
    const message = this.messages.get(event.id);
    if (message) Object.assign(message, { ended: event.t, fate, why });
    this.moving.delete(event.id);
    this.arrived.push(event.id);
    if (this.arrived.length > RECENT) this.arrived.shift();
  }

  on_invoke(event) {
    const operation = { ...event, invoked: event.t, returned: null, outcome: null, value: null };
    this.operations.set(event.op, operation);
    this.listOf(this.calls, event.client).push(operation);
  }

  on_return(event) {
    const operation = this.operations.get(event.op);
    if (operation) Object.assign(operation, { returned: event.t, outcome: event.outcome, value: event.value });
  }

  on_store(event) {
    this.listOf(this.storages, event.node).push(event);
    if (!this.header.detailed) this.variables.replaceStorage(event, show);
  }

  on_variables(event) {
    this.variables.apply(event);
  }

  on_timeout(event) {
    this.listOf(this.timeouts, event.node).push(event);
  }

  on_client(event) {
    this.header = { ...this.header, clients: [...this.header.clients, event.client] };
  }

  on_crash(event) {
    this.listOf(this.states, event.node).push({ t: event.t, state: "crashed" });
    if (event.storage === "lost") this.on_store({ ...event, storage: {} });
  }

  on_restart(event) {
    this.listOf(this.states, event.node).push({ t: event.t, state: "up" });
  }

  on_pause(event) {
    this.listOf(this.states, event.node).push({ t: event.t, state: "paused" });
  }

  on_resume(event) {
    this.listOf(this.states, event.node).push({ t: event.t, state: "up" });
  }

  on_skew(event) {
    this.listOf(this.skews, event.node).push(event);
  }

  on_partition(event) {
    this.partitions.push({ t: event.t, groups: event.groups });
  }

  on_heal(event) {
    this.partitions.push({ t: event.t, groups: null });
  }

  on_slow(event) {
    this.slow.push(event);
  }

  on_leader(event) {
    this.leaders.push(event);
  }

  on_error(event) {
    this.errors.push(event);
  }

  on_verdict(event) {
    this.verdict = event;
  }

  listOf(map, name) {
    if (!map.has(name)) map.set(name, []);
    return map.get(name);
  }

  /** Ids of the lanes from top to bottom: clients, the gateway if messages pass it, nodes. */
  lanes() {
    const { clients, nodes } = this.header;
    return [...[...clients].sort(byNumber), ...(this.gateway ? [GATEWAY] : []), ...[...nodes].sort(byNumber)];
  }

  /** Ids of the operations that contradict each other. */
  violating() {
    return new Set(this.verdict?.holds === false ? this.verdict.operations ?? [] : []);
  }

  state(node, time) {
    return lastAt(this.states.get(node) ?? [], time)?.state ?? "up";
  }

  storage(node, time) {
    return lastAt(this.storages.get(node) ?? [], time)?.storage ?? {};
  }

  skew(node, time) {
    return lastAt(this.skews.get(node) ?? [], time);
  }

  /** Return the timeout that a running node waits for, or null. A leader ignores the deadline of its election. */
  timeout(node, time) {
    const timeout = lastAt(this.timeouts.get(node) ?? [], time);
    if (!timeout?.kind || this.state(node, time) !== "up") return null;

    const leads = this.variables.text("role", node, time)?.toLowerCase() === "leader";
    return leads && timeout.kind === "deadline" ? null : timeout;
  }

  leader(time) {
    return lastAt(this.leaders, time)?.node ?? null;
  }

  /** Return a node's `role`. A node without that variable is the leader if it was the last to tell the gateway so. */
  role(node, time) {
    const hasAnnounced = this.leader(time) === node && this.state(node, time) !== "crashed";
    return this.variables.role(node, this.header.nodes, time) ?? (hasAnnounced ? "leader" : undefined);
  }

  /** Whether a node runs the algorithm's own class, unlike a companion such as a database. */
  isPeer(node) {
    return /^n\d+$/.test(node);
  }

  /** Return the `index` and `name` of a node's side of the partition, or null. */
  side(node, time) {
    const index = this.groups(time)?.findIndex((group) => group.includes(node)) ?? -1;
    return index < 0 ? null : { index, name: `side ${String.fromCharCode(65 + index)}` };
  }

  /** The groups of nodes that cannot hear each other, or null. */
  groups(time) {
    return lastAt(this.partitions, time)?.groups ?? null;
  }

  /** The messages that are, or were, under way in a part of the run. */
  messagesBetween(from, to) {
    const found = [];
    for (const message of this.messages.values()) {
      if (message.sent <= to && (message.ended ?? Math.max(message.due, this.end)) >= from) found.push(message);
    }
    return found;
  }

  /** The messages under way at a time close to the end, at most `most`. */
  underWay(time, most) {
    const found = [];
    for (const message of this.moving.values()) if (message.sent <= time && found.length < most) found.push(message);
    for (const id of this.arrived) {
      const message = this.messages.get(id);
      if (message.sent <= time && message.ended > time && found.length < most) found.push(message);
    }
    return found;
  }

  /** The operation of a client that was invoked last, at a time; undefined before its first. */
  operationAt(client, time) {
    return lastAt(this.calls.get(client) ?? [], time);
  }

  /** Ids of the messages that led to a message, and of those that it led to. At most `most`. */
  chain(id, most = 500) {
    const chain = new Set();
    let before = id;
    while (before !== null && before !== undefined && this.messages.has(before) && chain.size < most) {
      if (chain.has(before)) break;
      chain.add(before);
      const message = this.messages.get(before);
      before = message.of ?? message.cause;
    }
    const later = [...(this.effects.get(id) ?? [])];
    while (later.length && chain.size < most) {
      const next = later.pop();
      if (chain.has(next)) continue;
      chain.add(next);
      later.push(...(this.effects.get(next) ?? []));
    }
    return chain;
  }
}

/** Return a call as its client says it: `read x`, `write 3` or `write x = 1`. */
export function describeCall({ name, args = [] }) {
  return `${name} ${args.map(show).join(name === "write" ? " = " : ", ")}`.trim();
}

/** Return how an operation has ended, such as `→ 5` or `done`. */
export function describeOutcome({ name, outcome, value }) {
  if (outcome === null) return "waiting…";
  if (outcome !== "ok") return outcome === "failed" ? "failed" : "unknown";
  return name === "read" || (value ?? null) !== null ? `→ ${show(value)}` : "done";
}

/** Return a call with its outcome: `read x → 5` or `write 3: done`. */
export function label(operation) {
  const call = brief(describeCall(operation), 40);
  if (operation.outcome === null) return `${call}…`;
  const outcome = brief(describeOutcome(operation), 40);
  return outcome.startsWith("→") ? `${call} ${outcome}` : `${call}: ${outcome}`;
}

/** An operation as its client knows it at a time: without the response that comes later. */
export function known(operation, time) {
  return operation.returned !== null && operation.returned > time ? { ...operation, outcome: null, value: null } : operation;
}

/** An operation from its beginning to its end: `c1 write(3), steps 30 to 46`. */
export function describeOperation(operation) {
  const { client, name, args = [], invoked, returned, outcome, value } = operation;
  const call = `${client} ${name}(${brief(args.map(show).join(", "), 100)})`;
  const result = outcome === "ok" && (name === "read" || (value ?? null) !== null) ? ` → ${brief(show(value ?? "None"), 200)}` : "";
  const end = { failed: ", failed", unknown: ", outcome unknown" }[outcome] ?? "";
  const rounded = (time) => Number(time.toFixed(1)); // Verdicts have the same precision.
  if (returned === null) return `${call}, from step ${rounded(invoked)}, no response yet`;
  return `${call}${result}, steps ${rounded(invoked)} to ${rounded(returned)}${end}`;
}

const WHY = {
  loss: "the network dropped it",
  partition: "a partition blocked it",
  crash: "its receiver has crashed",
  pause: "its receiver is paused",
  click: "you dropped it",
  stopped: "its receiver does not exist",
};

const MESSAGE_KINDS = { answer: "response", refusal: "error response", notice: "one-way message" };

/** The legend's term for a kind of message, which traces record under a shorter name. */
function describeKind({ kind }) {
  return MESSAGE_KINDS[kind] ?? kind;
}

/** Return the short name of a message. A response has the type of its request. */
export function nameMessage({ type, kind }) {
  return type + ({ answer: " response", refusal: " error" }[kind] ?? "");
}

/** Return one line for each field of a message or a cell, or its text if it has no fields. */
export function listFields({ fields = {}, text }) {
  return Object.keys(fields).length ? stored(fields) : [text];
}

/** Return the lines that tell all about a message. */
export function listMessageDetails(message) {
  const journey = `${describeKind(message)}, sent at ${showTime(message.sent)}, ${describeFate(message)}`;
  return [`${message.from} → ${message.to}: ${nameMessage(message)}`, ...listFields(message), journey];
}

/** Return the lines that an opened event shows. */
export function listDetails(event, run) {
  if (run.messages.has(event.id)) return listMessageDetails(run.messages.get(event.id));
  if (run.operations.has(event.op)) return [describeOperation(run.operations.get(event.op))];
  if (event.e === "store") return stored(event.storage).map((line) => brief(line, 600));
  return [describe(event, run)];
}

/** Say which keys of its storage a node has changed. */
function describeStore({ node, t, storage }, run) {
  const changed = [...run.variables.all.values()].filter((variable) => variable.stored && variable.shape(node, t)?.t === t);
  const parts = changed.map(({ name }) => (typeof (storage[name] ?? {}) === "object" ? name : `${name} = ${show(storage[name])}`));
  return parts.length ? `${node} stores ${brief(parts.join(", "), 60)}` : `${node} changes its storage`;
}

export function describeMessage(message) {
  return `${message.from} → ${message.to}: ${brief(message.text, 200)}`;
}

export function describeFate(message) {
  if (message.fate === "received") return `received at ${showTime(message.ended)}`;
  if (message.fate === "lost") return `lost at ${showTime(message.ended)}: ${WHY[message.why] ?? message.why}`;
  return `in flight, due at ${showTime(message.due)}`;
}

/** An event of the trace as one line of text. */
export function describe(event, run) {
  const message = run.messages.get(event.id);
  const operation = run.operations.get(event.op);
  switch (event.e) {
    case "send": return `${event.from} sends ${nameMessage(event)} to ${event.to}`;
    case "receive": return message ? `${message.to} receives ${nameMessage(message)} from ${message.from}` : "a message arrives";
    case "lose": return message ? `${message.from} → ${message.to}: ${nameMessage(message)} is lost: ${WHY[event.why] ?? event.why}` : "a message is lost";
    case "duplicate": return message ? `${message.from} → ${message.to}: ${nameMessage(message)} is duplicated` : "a message is duplicated";
    case "crash": return `${event.node} crashes; its storage is ${event.storage}`;
    case "restart": return `${event.node} restarts`;
    case "pause": return `${event.node} pauses`;
    case "resume": return `${event.node} resumes`;
    case "skew": return `the clock of ${event.node} runs at ${event.factor} times the speed, ${event.offset} off`;
    case "partition": return `a partition: ${event.groups.map((group) => group.join(" ")).join(" | ")}`;
    case "heal": return "the partition heals";
    case "slow": return event.factor === 1 ? `messages from ${event.from} to ${event.to} are as fast as before` : `messages from ${event.from} to ${event.to} take ${event.factor} times as long`;
    case "invoke": return `${event.client} calls ${brief(describeCall(event), 60)}`;
    case "return": return operation ? `${operation.client} ${label({ ...operation, ...event })}` : "an operation ends";
    case "store": return describeStore(event, run);
    case "leader": return `the gateway now sends clients to ${event.node}`;
    case "error": return `${event.node} raises an error: ${event.text}`;
    case "warning": return `${event.node}, ${event.text}`;
    case "verdict": return event.sentence;
    default: return `${event.e}`;
  }
}
