// @ts-check
// The warning in a dialog whose action would leave written files behind.

import { call } from "./api.js";
import { element } from "./format.js";
import { renderProblem, withCode } from "./problem.js";

/** @typedef {{code: string, message: string, problem?: Parameters<typeof renderProblem>[0]}} PlanNote */

const DATA_NOTE_CODES = ["detaches_data", "shares_data", "leaves_files", "seeds_data"];

/** A check that ends sooner shows no progress, so that the dialog does not flicker. */
const PROGRESS_DELAY_MS = 300;

/**
 * Return the warning for the replacement of replicas.
 * @param {Record<string, string>} query - selects them, as in `GET /lb/discarded-files`
 */
export function checkReplacement(query) {
  return renderCheck(call("GET", `/lb/discarded-files?${new URLSearchParams(query)}`));
}

/**
 * Return the warning for the removal of replicas, which the API describes as scaling them to 0.
 * @param {Record<string, string>} query
 */
export function checkRemoval(query) {
  return checkReplacement({ ...query, count: "0" });
}

/**
 * Return the warning for a rollback, which may keep some containers.
 * @param {number} version
 */
export function checkRollback(version) {
  return renderCheck(call("POST", "/lb/rollback", { version, scope: "service", check: true }));
}

/**
 * Return an element that is filled in when the response arrives. An urgent action need not wait for that.
 * @param {Promise<{notes: PlanNote[]}>} response
 */
function renderCheck(response) {
  const warning = element("div", { class: "written-files", role: "alert" });
  const progress = element("p", { text: "Looking for files that would be lost…" });
  const timer = setTimeout(() => warning.append(progress), PROGRESS_DELAY_MS);

  response
    .then(({ notes }) => renderNotes(notes.filter((note) => DATA_NOTE_CODES.includes(note.code))))
    .catch((error) => [element("p", { text: `Cannot look for files that would be lost: ${error.message}` })])
    .then((children) => {
      clearTimeout(timer);
      warning.replaceChildren(...children);
    });
  return warning;
}

/** @param {PlanNote[]} notes */
function renderNotes(notes) {
  if (!notes.length) return [];

  const paragraphs = notes.flatMap(({ message, problem }) =>
    problem ? renderProblem(problem) : [element("p", {}, ...withCode(message))],
  );
  return [element("h3", { text: "Data at risk" }), ...paragraphs];
}
