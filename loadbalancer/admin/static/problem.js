// The parts of a problem, as the command line shows them: what has failed, the program's lines, and the remedies.

import { element, toPlainText } from "./format.js";

/** Return the elements for the `problem` field of a response. */
export function renderProblem({ summary, output, remedies }) {
  return [element("p", {}, ...withCode(summary.text)), renderOutput(output), ...remedies.map(renderRemedy)];
}

/** Return a block with a program's own lines. */
export function renderOutput(lines) {
  return lines.length ? element("samp", { class: "program-output", text: toPlainText(lines.join("\n")) }) : "";
}

/** Return the lines of an `output` field, as `split_output` does on the server. */
export function splitOutput(output) {
  return output ? output.split(" | ").map((line) => line.replaceAll("\\|", "|")) : [];
}

/** Return a `reason` with each line of its output on a line of its own. */
export function formatReason(reason) {
  const [summary, output] = reason.split(/; last output: (.*)/);
  return [summary, ...splitOutput(output)].join("\n");
}

function renderRemedy({ advice, steps }) {
  const sentence = advice.text.charAt(0).toUpperCase() + advice.text.slice(1);
  const commands = steps.flatMap((step, index) => [index ? " then " : ": ", renderCommand(step.text)]);
  return element("p", { class: "remedy" }, ...withCode(sentence), ...commands);
}

/** Wrap commands and options in code elements. */
export function withCode(message) {
  return message.split(/(`[^`]+`|--[a-z-]+)/).map((text, index) => (index % 2 ? renderCommand(text.replaceAll("`", "")) : text));
}

/** A browser may break a line after any hyphen, which would turn `--version` into `--` and `version`. */
function renderCommand(command) {
  const parts = command.split(/(--[a-z-]+)/);
  return element("code", {}, ...parts.map((text, index) => (index % 2 ? element("span", { class: "option", text }) : text)));
}
