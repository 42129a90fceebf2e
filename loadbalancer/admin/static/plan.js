// @ts-check
// The plan in a dialog: the notes that the command line would print, and the costs that its button accepts.

import { call } from "./api.js";
import { element, toSentence } from "./format.js";
import { renderProblem, withCode } from "./problem.js";

/** @typedef {[method: string, path: string, body?: object]} Request */
/** @typedef {{code: string, cost?: string, message: string, problem?: Parameters<typeof renderProblem>[0]}} Note */
/** @typedef {{consent?: string, consequences?: string[], forecast?: string, retry?: string}} Verdict */

/**
 * The words on the button, by the code of a note or else by its cost.
 * @type {Record<string, string>}
 */
const CONSEQUENCES = {
  deletes_files: "delete data",
  splits_data: "split the site's data",
  shares_data: "give data a second writer",
  data: "take data off the site",
  web_process: "remove the web process",
  access: "open what is protected",
};

/**
 * Send a request with one more query parameter.
 * @param {Request} request
 * @param {string} parameter
 */
export function callWith([method, path, body], parameter) {
  return call(method, path + (path.includes("?") ? "&" : "?") + parameter, body);
}

/**
 * Return whether two plans have the same effects and costs. Their notes may differ, as a running program writes files.
 * @param {Verdict} one
 * @param {Verdict} other
 */
export function isSamePlan(one, other) {
  return one.forecast === other.forecast && one.consent === other.consent;
}

/**
 * Make the dry run of `request`, and return what the dialog shows for it. After a failure, `retry` labels its button.
 * @param {Request} request
 * @returns {Promise<Verdict & {children: (Node | string)[]}>}
 */
export async function fetchPlan(request) {
  try {
    /** @type {{notes: Note[], costs: string[], forecast?: string[]}} */
    const { notes, costs, forecast = [] } = await callWith(request, "check=true");
    return {
      consent: costs.join(),
      forecast: forecast.map(toSentence).join(" "),
      consequences: notes.flatMap(({ code, cost }) => (cost ? (CONSEQUENCES[code] ?? CONSEQUENCES[cost]) : [])),
      children: notes.flatMap(({ message, problem }) =>
        problem ? renderProblem(problem) : element("p", {}, ...withCode(message)),
      ),
    };
  } catch (error) {
    const { message } = /** @type {Error} */ (error);
    return { retry: "Check again", children: [element("p", {}, ...withCode(message))] };
  }
}
