// The dashboard's view of the fleet: the rows of /lb/replicas, kept up to date by events.

/** Events that change which replicas are in rotation, and therefore require redrawing the ring. */
const ROTATION_EVENTS = new Set(["up", "down", "ejected", "readmitted", "gone", "draining", "load"]);

/** Events after which the rows are fetched again, because the rows have more detail than the event. */
const REFETCH_EVENTS = new Set(["up", "replaced", "down", "ejected", "readmitted", "explained", "load", "adopted", "draining",
  "gone", "hung"]);

/** Events whose reason says why a replica has failed. */
const FAILURE_EVENTS = new Set(["down", "ejected", "explained", "hung"]);

export class State {
  constructor() {
    this.desired = 0;
    /** Rows by hostname. */
    this.replicas = new Map();
    this.pauseLeft = 0;
    this.maintenance = false;
    /** The load of all replicas: [in flight, requests/s, errors/s, p50, p99]. */
    this.totals = [0, 0, 0, null, null];
    /** The load of each replica, by hostname. */
    this.traffic = {};
    /** @type {Record<string, number>} The requests that each replica has completed, by hostname. */
    this.requestTotals = {};
    /** @type {Record<string, string>} The latest heartbeat results of each replica, by hostname. */
    this.heartbeats = {};
    /** The share of each replica, by hostname. */
    this.shares = {};
    /** @type {import("./playground-experiment.js").CurrentRing | null} The latest response of /lb/ring. */
    this.ring = null;
    /** @type {string[]} The replicas whose latest trouble comes from a click in the playground. */
    this.clicked = [];
    this.isExperimentRunning = false;
    /** The memory and CPU of each replica and worker, by hostname. */
    this.usage = {};
    /** Each replica's request counts of the last minute, by hostname. */
    this.lastMinute = {};
    /** The event of each replica's latest failure, by hostname, until a deployment or a restart replaces it. */
    this.failures = new Map();
  }

  /** Replace the state with a full snapshot. */
  setFleet(fleet) {
    this.desired = fleet.desired;
    this.replicas = new Map(fleet.replicas.map((row) => [row.hostname, row]));
  }

  /**
   * Apply a replica event.
   * @returns {{changesRing: boolean, needsRefetch: boolean}} whether to redraw the ring and to fetch the rows again
   */
  apply(event) {
    const { replica: hostname, event: name } = event;
    if (hostname === undefined) return { changesRing: false, needsRefetch: false };

    if (FAILURE_EVENTS.has(name) && event.reason) this.failures.set(hostname, event);
    if (name === "replaced" || name === "gone") this.failures.delete(hostname);

    if (name === "gone") {
      this.replicas.delete(hostname);
    } else {
      const row = this.replicas.get(hostname) ?? { hostname, since: event.time, restarts: 0 };
      const before = row.state;
      for (const key of ["number", "address", "id", "version"]) row[key] = event[key];
      row.state = name === "ejected" ? "down" : event.state;
      if (ROTATION_EVENTS.has(name)) row.condition = name === "ejected" ? "ejected" : null;
      if (name === "load" || name === "up" || name === "down") row.load = event.load ?? "normal";
      if (event.reason !== null) row.reason = event.reason;
      if (row.state !== before) row.since = event.time;
      this.replicas.set(hostname, row);
    }
    return { changesRing: ROTATION_EVENTS.has(name), needsRefetch: REFETCH_EVENTS.has(name) };
  }
}
