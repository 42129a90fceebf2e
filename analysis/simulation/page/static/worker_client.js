// @ts-check
// Sends commands to a worker that runs Python, one at a time. `player.py` describes the commands and their replies.
// The algorithm can forge any reply, so the page must never treat a part of one as HTML or as a URL.

import { startWorker } from "./sandbox.js";

/** Milliseconds for which a command may keep running after Stop. */
const STOP_TIMEOUT_MS = 1000;

/** @typedef {Record<string, unknown>} Reply */

/**
 * @typedef {object} Listeners
 * @property {(isReady: boolean) => void} [ready] Python has begun or finished loading.
 * @property {(reason: string) => void} [failed] Python cannot be loaded. No further attempt follows.
 * @property {(line: number, output: string) => void} busy The algorithm has been running for a long time.
 */

export class WorkerClient {
  /** @type {"loading" | "ready" | "stuck" | "failed"} */
  #state = "loading";

  /** @type {Worker | undefined} */
  #worker;

  /** @type {{command: object, resolve: (reply: Reply) => void}[]} The first of these runs once Python has loaded. */
  #queue = [];

  #listeners;

  /** @param {Listeners} listeners */
  constructor(listeners) {
    this.#listeners = listeners;
    this.#start();
  }

  /**
   * Send a command after the earlier ones have finished, and return its reply.
   * @param {object} command
   * @returns {Promise<Reply>}
   */
  ask(command) {
    return new Promise((resolve) => {
      this.#queue.push({ command, resolve });
      if (this.#queue.length === 1) this.#sendNext();
    });
  }

  /** Stop the running command. If it does not return in time, restart the worker. */
  stop(timeout = STOP_TIMEOUT_MS) {
    const [running] = this.#queue;

    if (this.#state === "stuck") {
      this.#restart({ stopped: true });
    } else if (this.#state === "ready" && running) {
      setTimeout(() => {
        if (this.#queue[0] === running) this.#restart({ stopped: true });
      }, timeout);
    }
  }

  async #start() {
    this.#state = "loading";
    this.#listeners.ready?.(false);

    try {
      this.#worker = await startWorker();
    } catch (error) {
      this.#fail(/** @type {Error} */ (error).message);
      return;
    }

    this.#worker.onmessage = (event) => this.#receive(event);
    this.#worker.onerror = (event) => {
      event.preventDefault();

      // Another attempt to load would fail in the same way.
      if (this.#state === "loading") this.#fail(event.message || "The browser refused to start a worker");
      else this.#restart({ refused: `Python crashed: ${event.message}.` });
    };
  }

  /** @param {MessageEvent} event */
  #receive({ data }) {
    if ("failed" in data) {
      this.#fail(data.failed);
      return;
    }

    if ("busy" in data) {
      this.#state = "stuck";
      this.#listeners.busy(data.busy, data.output);
      return;
    }

    this.#state = "ready";
    if (data.ready) this.#listeners.ready?.(true);
    else this.#queue.shift()?.resolve(data.reply);
    this.#sendNext();
  }

  #sendNext() {
    if (this.#state === "failed") {
      for (const { resolve } of this.#queue.splice(0)) resolve({ stopped: true });
    } else if (this.#state === "ready" && this.#queue.length) {
      this.#worker?.postMessage(this.#queue[0].command);
    }
  }

  /** @param {Reply} reply The running command gets this reply. */
  #restart(reply) {
    this.#terminate();
    this.#queue.shift()?.resolve(reply);
    this.#start();
  }

  /** @param {string} reason */
  #fail(reason) {
    this.#terminate();
    this.#state = "failed";
    this.#listeners.failed?.(reason);
    this.#sendNext();
  }

  #terminate() {
    if (!this.#worker) return;

    this.#worker.onmessage = this.#worker.onerror = null;
    this.#worker.terminate();
  }
}
