// @ts-check
// The plan in a dialog: the notes that the command line would print, and the costs that its button accepts.

import { call } from "./api.js";
import { element } from "./format.js";
import { renderProblem, withCode } from "./problem.js";

/** @typedef {[method: string, path: string, body?: object]} Request */
/** @typedef {{code: string, cost?: string, message: string, problem?: Parameters<typeof renderProblem>[0]}} Note */
/** @typedef {{consent?: string, consequences?: string[], retry?: string}} Verdict - `retry` labels a failure */

/**
 * The words on the button, by the code of a note or else by its cost.
 * @type {Record<string, string>}
 */
const CONSEQUENCES = {
  deletes_files: "delete data",
  data: "take data off the site",
  web_process: "remove the web process",
  access: "open what is protected",
};

/**
 * Send a request with one more query parameter.
 * @param {Request} request
 * @param {string} parameter
 * @param {boolean} [maySignIn]
 */
export function callWith([method, path, body], parameter, maySignIn) {
  return call(method, path + (path.includes("?") ? "&" : "?") + parameter, body, maySignIn);
}

/**
 * Make the dry run of `request`, and return what the dialog shows for it.
 * @param {Request} request
 * @returns {Promise<Verdict & {children: (Node | string)[]}>}
 */
export async function fetchPlan(request) {
  try {
    // The prompt for the token needs the dialog, which is in use.
    /** @type {{notes: Note[], costs: string[]}} */
    const { notes, costs } = await callWith(request, "check=true", false);
    return {
      consent: costs.join(),
      consequences: notes.flatMap(({ code, cost }) => (cost ? (CONSEQUENCES[code] ?? CONSEQUENCES[cost]) : [])),
      children: notes.flatMap(({ message, problem }) =>
        problem ? renderProblem(problem) : element("p", {}, ...withCode(message)),
      ),
    };
  } catch (error) {
    const { status, message } = /** @type {import("./api.js").RequestError} */ (error);
    return status === 401 ? { retry: "Sign in", children: [] } : { retry: "Check again", children: withCode(message) };
  }
}
