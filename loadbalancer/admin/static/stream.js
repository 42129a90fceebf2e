// Subscribes to /lb/events. The browser reconnects automatically and sends the id of the last event it received.

import { toServicePath } from "./api.js";

const URL = "/lb/events?recent=200&traffic=true";

/** The connection counts as lost after this long without an event. Traffic events arrive every second. */
const IDLE_TIMEOUT_MS = 5000;

/** The delay before reconnecting once the browser has stopped retrying. */
const RECONNECT_DELAY_MS = 1000;

/** A hidden page closes its stream after this time. */
const HIDDEN_TIMEOUT_MS = 60000;

const EVENT_NAMES = [
  "adopted", "starting", "up", "replaced", "missed", "ejected", "readmitted", "down", "explained", "load", "draining",
  "gone", "deployment", "paused", "resumed", "scaling", "hung", "killed", "certificate", "cron",
];

/**
 * Subscribe to the event stream.
 * @param {Object} handlers
 * @param {function(Object, string)} handlers.fleet - receives the full state and the load balancer's run id
 * @param {function(Object)} handlers.history - receives the traffic of the last few minutes
 * @param {function(Object)} handlers.traffic - receives the traffic of the last second
 * @param {function(Object, string)} handlers.event - receives an event and its id
 * @param {function()} handlers.open - called when the stream connects or reconnects
 * @param {function()} handlers.lost - called when the connection is lost
 * @param {function(): Promise} handlers.refused - called when the stream is rejected; resolves when a retry may succeed
 */
export function follow(handlers) {
  let source = null;
  let idleTimer = 0;
  let hiddenTimer = 0;

  function resetIdleTimer() {
    clearTimeout(idleTimer);
    idleTimer = setTimeout(() => {
      disconnect();
      connect();
    }, IDLE_TIMEOUT_MS);
  }

  function disconnect() {
    source?.close();
    source = null;
    handlers.lost();
  }

  function connect() {
    clearTimeout(idleTimer);
    source?.close();
    source = new EventSource(toServicePath(URL));
    const stream = source;
    const on = (name, handle) =>
      stream.addEventListener(name, (message) => {
        resetIdleTimer();
        handle(JSON.parse(message.data), message.lastEventId);
      });
    on("fleet", (state, id) => handlers.fleet(state, id.split("-")[0]));
    on("history", handlers.history);
    on("traffic", handlers.traffic);
    for (const name of EVENT_NAMES) on(name, handlers.event);
    stream.onopen = () => {
      resetIdleTimer();
      handlers.open();
    };
    stream.onerror = async () => {
      handlers.lost();
      if (stream.readyState !== EventSource.CLOSED || stream !== source) return;
      clearTimeout(idleTimer);
      source = null;
      await handlers.refused();
      setTimeout(() => source ?? connect(), RECONNECT_DELAY_MS);
    };
    resetIdleTimer();
  }

  document.addEventListener("visibilitychange", () => {
    clearTimeout(hiddenTimer);
    if (!document.hidden) {
      if (source === null) connect();
    } else {
      hiddenTimer = setTimeout(() => {
        clearTimeout(idleTimer);
        disconnect();
      }, HIDDEN_TIMEOUT_MS);
    }
  });
  connect();
}
