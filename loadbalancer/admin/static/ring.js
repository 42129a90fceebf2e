// The hash ring panel: the ring with its legend, the way of a key to its replica, and the latest change.

import { call } from "./api.js";
import { REPLICA_COLOURS, count, element, number, percent, replicaName, setChildren, setText } from "./format.js";
import { renderChanges } from "./ring-changes.js";
import { drawArcs, drawMagnified, drawShares, findKeyArc } from "./ring-pictures.js";

/** A longer hash, such as a SHA-256, is abbreviated. */
const MAX_HASH_DIGITS = 20;

const find = (id) => document.getElementById(id);
const field = find("key");
const magnified = find("ring-magnified");

export class Ring {
  /** @param {function(Object)} onChange - called with each response of /lb/ring */
  constructor(onChange) {
    this.onChange = onChange;
    this.lastRequestId = 0;
    this.timer = 0;
    this.ring = null;

    find("key-form").addEventListener("submit", (event) => {
      event.preventDefault();
      this.refresh(0);
    });
    field.addEventListener("input", () => this.refresh(150));
    new ResizeObserver(() => this.magnify()).observe(magnified);
  }

  /** Fetch the ring after a delay in milliseconds. Calls are debounced. */
  refresh(delay = 300) {
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.load(), delay);
  }

  async load() {
    // Until the user types a key, the placeholder serves as an example.
    const query = new URLSearchParams({ details: true, key: field.value || field.placeholder });
    const requestId = ++this.lastRequestId;
    let ring;
    try {
      ring = await call("GET", `/lb/ring?${query}`);
    } catch (error) {
      if (requestId === this.lastRequestId && error.status === 400) setText(find("key-note"), error.message);
      return;
    }
    if (requestId !== this.lastRequestId) return;

    this.show(ring);
    this.onChange(ring);
  }

  show(ring) {
    setText(find("policy"), `policy: ${ring.policy}${ring.ring === null ? "" : ` on ${ring.hash_on}`}`);

    // Another policy has no ring, and a ring without replicas has nothing to draw.
    const hasRing = ring.ring !== null && ring.replicas.length > 0;
    document.body.classList.toggle("has-ring", hasRing);
    this.ring = hasRing ? ring : null;
    if (!hasRing) return;

    setText(find("ring-facts"), describeRing(ring));
    setText(find("key-rule"), `(${ring.hash_on})`);

    const isSmall = ring.arcs.length > 0;
    setChildren(find("ring-picture"), [isSmall ? drawArcs(ring) : drawShares(ring)]);
    setText(find("ring-caption"), isSmall ? "Every virtual server and its arc" : "Each replica's arcs, added up");
    setChildren(find("ring-legend"), renderLegend(ring.replicas));

    this.magnify();
    setChildren(find("key-place"), renderWay(ring));
    setText(find("key-note"), describeDetour(ring.key));
    find("key-place").dataset.key = ring.key.key;

    setChildren(find("ring-changes"), renderChanges(ring.changes));
  }

  magnify() {
    if (this.ring === null || !magnified.clientWidth) return;
    setChildren(magnified, [drawMagnified(this.ring, magnified.clientWidth)]);
  }
}

function describeRing(ring) {
  const bound = ring.load_factor ? `load factor ${ring.load_factor}` : "loads not bounded";
  return `${ring.ring}: ${number(ring.slots)} slots, ${count(ring.virtual_servers, "virtual server")} per replica, ${bound}`;
}

/** List every replica with its share. If there are more replicas than colours, list only the extremes. */
function renderLegend(replicas) {
  const item = (replica, note) => element("li", {}, replicaName(replica), element("span", { text: `${note}${percent(replica.share)}` }));
  if (replicas.length <= REPLICA_COLOURS) return replicas.map((replica) => item(replica, ""));

  const sorted = replicas.toSorted((a, b) => b.share - a.share);
  return [item(sorted[0], "largest, "), item(sorted.at(-1), "smallest, ")];
}

/** List the steps from a key to its replica. */
function renderWay(ring) {
  const { key, slots, replicas } = ring;
  const [owner, next] = key.order.map((hostname) => replicas.find((replica) => replica.hostname === hostname));
  const hash = key.hash.length > MAX_HASH_DIGITS ? `${key.hash.slice(0, 9)}…${key.hash.slice(-9)}` : key.hash;

  const step = (name, title, value) => element("div", { "data-step": name }, element("dt", { text: title }), element("dd", {}, value));

  // Weights can give the key to a replica whose virtual server is further away.
  const arc = findKeyArc(ring);
  const steps = [
    step("hash", "Its hash", element("span", { title: key.hash, text: hash })),
    step("slot", `Modulo ${number(slots)}`, `slot ${number(key.slot)}`),
    step("virtual-server", "Next virtual server", `slot ${number(arc.slot)}`),
    step("replica", arc.number === owner.number ? "Its replica" : "Outweighed by", replicaName(owner)),
  ];

  // Without a bound on the loads, a key stays with its replica however busy that is.
  if (next) steps.push(step("next", ring.load_factor ? "If that one is busy" : "If that one is down", replicaName(next)));
  return steps;
}

/** Say where a request went at the time of the lookup, if that was not the key's owner. */
function describeDetour({ goes_to: goesTo, order: [owner] }) {
  if (goesTo === null) return "At the time of this lookup, a request would have been queued.";
  return goesTo === owner ? "" : `At the time of this lookup, ${owner} was busy, and the key went to ${goesTo}.`;
}
