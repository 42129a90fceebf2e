// The client for the admin API, including session handling.

/** A failed request. `status` is the HTTP status, or 0 if there was no response. `code` is the error code. */
export class RequestError extends Error {
  constructor(status, message, code) {
    super(message);
    this.status = status;
    this.code = code;
  }
}

/** The name of the displayed service, or an empty string for the default service. */
export const service = location.pathname.match(/^\/lb\/services\/([^/]+)/)?.[1] ?? "";

/** Scope an admin path to a service, unless it names one. The session is shared by all services. */
export function toServicePath(path, name = service) {
  return name ? path.replace(/^\/lb\/(?!services\/|session$)/, `/lb/services/${name}/`) : path;
}

/** How often a request without a response is retried, and the delay before each retry. */
const MAX_RETRIES = 2;
const RETRY_DELAY_MS = 300;

export const sleep = (delay) => new Promise((resolve) => setTimeout(resolve, delay));

let signIn = async () => {};

/** Register the function that prompts for the token. It resolves once there is a session, and rejects if a guest declines. */
export function onSignIn(ask) {
  signIn = ask;
}

/**
 * Send a request and return the `message` of its response. Prompts for the token if the session has expired.
 * @throws {RequestError}
 */
export async function call(method, path, body) {
  for (;;) {
    const response = await send(method, path, body);
    if (response.status === 401 && path !== "/lb/session") {
      await signIn();
      continue;
    }
    const { message } = await response.json().catch(() => ({ message: `the load balancer returned ${response.status}` }));
    if (!response.ok) throw new RequestError(response.status, String(message).replace(/^<Error> /, ""), response.headers.get("X-LB-Error-Code"));
    return message;
  }
}

/**
 * Send a GET request and return the response, whose body can be streamed.
 * @param {string} path
 * @param {AbortSignal} signal - aborts the response
 * @throws {RequestError}
 */
export async function open(path, signal) {
  for (;;) {
    const response = await send("GET", path, undefined, signal);
    if (response.ok) return response;
    if (response.status !== 401) throw new RequestError(response.status, `the load balancer returned ${response.status}`);
    await signIn();
  }
}

/**
 * Send a request, and retry it if there is no response, because browsers abort requests when the network changes.
 * The idempotency key ensures that a change is applied only once.
 */
async function send(method, path, body, signal) {
  const options = { method, cache: "no-store", credentials: "same-origin", signal };
  if (method !== "GET") options.headers = { "Idempotency-Key": crypto.getRandomValues(new Uint32Array(4)).join("-") };
  if (body !== undefined) options.body = JSON.stringify(body);
  for (let retriesLeft = MAX_RETRIES; ; retriesLeft--) {
    try {
      return await fetch(toServicePath(path), options);
    } catch {
      if (retriesLeft === 0 || signal?.aborted) throw new RequestError(0, "the load balancer is not responding");
      await sleep(RETRY_DELAY_MS);
    }
  }
}

/** Fetch whether a token is required and whether the session is valid. */
export function session() {
  return call("GET", "/lb/session");
}
