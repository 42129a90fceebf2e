// @ts-check
// Starts workers that cannot reach the network, because an algorithm may come from an untrusted link.
//
// A static host sends no content security policy with a worker's script. A worker from a `data:` URL, however, inherits
// the policy of the document that starts it, here an empty frame. It also has an opaque origin, so it cannot read what
// the pages of this host have stored.

const POLICY = "default-src 'none'; script-src blob: data: 'wasm-unsafe-eval'";

const FILE_NAMES = [
  "worker.js",
  "simulator.zip",
  "python/pyodide.mjs",
  "python/pyodide.asm.mjs",
  "python/pyodide.asm.wasm",
  "python/pyodide-lock.json",
  "python/python_stdlib.zip",
];

/**
 * The frame and the files stay in memory, so that later workers need no server.
 * @type {Promise<[typeof globalThis, [string, ArrayBuffer][]]> | undefined}
 */
let prepared;

/**
 * @param {string} name
 * @returns {Promise<[string, ArrayBuffer]>}
 */
async function download(name) {
  const response = await fetch(name).catch(() => null);
  if (!response) throw new Error(`The server did not respond to the request for ${name}`);
  if (!response.ok) throw new Error(`The server responded to the request for ${name} with ${response.status}`);

  return [name, await response.arrayBuffer()];
}

/** Return the window of a new frame that has the policy. */
async function createFrame() {
  const frame = document.createElement("iframe");
  frame.hidden = true;
  frame.srcdoc = `<meta http-equiv="Content-Security-Policy" content="${POLICY}">`;

  await new Promise((resolve) => {
    frame.addEventListener("load", resolve);
    document.body.append(frame);
  });
  return /** @type {Window & typeof globalThis} */ (frame.contentWindow);
}

/** Start a worker, which begins to load Python. This fails if a file cannot be downloaded. */
export async function startWorker() {
  prepared ??= Promise.all([createFrame(), Promise.all(FILE_NAMES.map(download))]);
  const [frame, downloads] = await prepared;
  const files = Object.fromEntries(downloads);

  const script = encodeURIComponent(new TextDecoder().decode(files["worker.js"]));
  const worker = new frame.Worker(`data:text/javascript,${script}`, { type: "module" });
  worker.postMessage(files);
  return worker;
}
