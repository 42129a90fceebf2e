// The way to the worker that runs Python, and texts that fit into the address of the page.

/** Milliseconds for which a command may go on after Stop. */
const PATIENCE = 1000;

export class Simulation {
  /** @param {object} hear `ready(boolean)`, `busy(line)` while the algorithm does not come back, and `failed(why)` if Python does not load */
  constructor(hear) {
    this.hear = { ready() {}, failed() {}, ...hear };
    this.queue = Promise.resolve();
    this.start();
  }

  start() {
    Object.assign(this, { waiting: null, stuck: false, loaded: false });
    this.hear.ready(false);
    this.worker = new Worker("worker.js", { type: "module" });
    this.worker.addEventListener("message", ({ data }) => {
      if (data.ready) {
        this.loaded = true;
        this.hear.ready(true);
      }
      else if (data.busy) {
        this.stuck = true;
        this.hear.busy(data.busy);
      }
      else if (data.failed) this.hear.failed(data.failed);
      else this.settle(data);
    });
    this.worker.addEventListener("error", (event) => {
      event.preventDefault();
      this.restart({ refused: `Python has ended: ${event.message ?? "it could not be loaded"}.` });
    });
  }

  settle(reply) {
    const { waiting } = this;
    Object.assign(this, { waiting: null, stuck: false });
    waiting?.(reply);
  }

  /** Send a command after those before it have their replies, and return its reply. */
  ask(command) {
    const next = this.queue.then(() => new Promise((resolve) => {
      this.waiting = resolve;
      this.worker.postMessage(command);
    }));
    this.queue = next;
    return next;
  }

  /** End the command that runs, if there is one. Code that does not come back takes Python with it. */
  stop(patience = PATIENCE) {
    const { waiting } = this;
    if (this.stuck) this.restart({ stopped: true });
    else if (waiting && this.loaded) setTimeout(() => { if (this.waiting === waiting) this.restart({ stopped: true }); }, patience);
  }

  /** Start Python anew. A command that waits gets this reply. */
  restart(reply) {
    this.worker.terminate();
    this.settle(reply);
    this.start();
  }
}

const through = async (bytes, stream) => new Uint8Array(await new Response(new Blob([bytes]).stream().pipeThrough(stream)).arrayBuffer());

/** Write a value of JSON as a short text for an address. */
export async function pack(value) {
  const bytes = await through(new TextEncoder().encode(JSON.stringify(value)), new CompressionStream("deflate-raw"));
  return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join("")).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}

/** Read a text that `pack` has written. */
export async function unpack(text) {
  const bytes = Uint8Array.from(atob(text.replaceAll("-", "+").replaceAll("_", "/")), (sign) => sign.charCodeAt(0));
  return JSON.parse(new TextDecoder().decode(await through(bytes, new DecompressionStream("deflate-raw"))));
}
