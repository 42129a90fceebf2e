// @ts-check
// Runs Python with one simulation. The first message contains Python's files, because `sandbox.js` keeps this worker
// off the network. Each later message is a command, and gets one reply.

/** Pyodide needs a URL for its files. Nothing is ever requested from it. */
const BASE_URL = "file:///";

/** @param {unknown} error */
function reportFailure(error) {
  postMessage({ failed: error instanceof Error ? error.message.slice(0, 300) : "One of its files is damaged" });
}

/**
 * Import a module, whatever media type its host has given it.
 * @param {ArrayBuffer} bytes
 */
function importModule(bytes) {
  return import(URL.createObjectURL(new Blob([bytes], { type: "text/javascript" })));
}

/** Throw an error unless the content security policy applies here. It forbids even a URL that needs no network. */
async function checkSandbox() {
  const response = await fetch("data:,sandbox-check").catch(() => null);
  if (response) throw new Error("This browser cannot keep an algorithm off the network. Use Firefox or Chrome");
}

/**
 * Load Python, and return the function that executes commands.
 * @param {Record<string, ArrayBuffer>} files
 * @returns {Promise<(command: string) => string>}
 */
async function loadPython(files) {
  await checkSandbox();

  // Pyodide can only fetch its binary files. If its WebAssembly does not start, it logs that and waits forever.
  globalThis.fetch = async (url) => new Response(files[String(url).slice(BASE_URL.length)]);
  WebAssembly.instantiateStreaming = async (response, imports) => {
    const started = WebAssembly.instantiate(await (await response).arrayBuffer(), imports);
    started.catch(reportFailure);
    return started;
  };

  const { loadPyodide } = await importModule(files["python/pyodide.mjs"]);
  const { default: createPyodideModule } = await importModule(files["python/pyodide.asm.mjs"]);
  const python = await loadPyodide({ indexURL: `${BASE_URL}python/`, createPyodideModule, stdin: () => null });
  Reflect.deleteProperty(globalThis, "fetch");

  python.unpackArchive(files["simulator.zip"], "zip");
  const start = python.runPython("from analysis.simulation.page.player import start; start");
  return start((/** @type {number} */ line, /** @type {string} */ output) => postMessage({ busy: line, output }));
}

/** @param {MessageEvent} message */
async function serve({ data: files }) {
  const execute = await loadPython(files);

  addEventListener("message", ({ data }) => postMessage({ reply: JSON.parse(execute(JSON.stringify(data))) }));
  postMessage({ ready: true });
}

addEventListener("message", (message) => serve(message).catch(reportFailure), { once: true });
