// The log viewer, which shows the recent output of a replica or a job, and follows new lines.

import { open } from "./api.js";
import { dateTime, imageName, toPlainText, toSentence, setText } from "./format.js";

/** The number of lines to load initially, and the maximum number to keep. */
const [INITIAL_LINES, MAX_LINES] = [200, 2000];

const dialog = document.getElementById("output");
const lines = document.getElementById("output-lines");
const state = document.getElementById("output-state");

let reading = null;

dialog.addEventListener("close", () => reading?.abort());

/**
 * Show the output of a replica.
 * @param {Object} row - the replica's entry in /lb/replicas
 */
export function showReplicaOutput(row) {
  const version = row.version ? `, version ${row.version}${imageName(row.image) ? ` (${row.image})` : ""}` : "";
  const reason = row.reason ? `. Last reason: ${row.reason}` : "";
  showOutput({ hostname: row.hostname }, row.hostname, `The replica is ${row.state}${version}, ${row.address ?? "no address"}${reason}`);
}

/**
 * Show the output of a cron job's last run.
 * @param {Object} job - the job's entry in /lb/cron
 */
export function showCronOutput({ name, last_run: run }) {
  const result = run.status === "running" ? "is running" : run.reason || run.status;
  showOutput({ hostname: run.job }, name, `The run of ${dateTime(run.time)}, in version ${run.version}: ${result}`);
}

/** Show the output of all replicas and commands of a version. */
export function showVersionOutput(version) {
  showOutput({ version }, `version ${version}`, "");
}

/** Follow the output that `filter`, a part of the query of /lb/logs, selects until the dialog is closed. */
async function showOutput(filter, title, facts) {
  reading?.abort();
  const controller = (reading = new AbortController());
  setText(document.getElementById("output-title"), `Output of ${title}`);
  setText(document.getElementById("output-facts"), toSentence(facts));
  lines.replaceChildren();
  setText(state, "No output yet.");
  if (!dialog.open) dialog.showModal();
  lines.focus();
  const query = new URLSearchParams({ ...filter, tail: INITIAL_LINES, follow: true });
  try {
    const response = await open(`/lb/logs?${query}`, controller.signal);
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (;;) {
      const { value, done } = await reader.read();
      if (done) break;
      const received = (rest + value).split("\n");
      rest = received.pop();
      add(received.map((line) => (filter.hostname ? line.replace(`${filter.hostname} | `, "") : line)));
      setText(state, "Following new output.");
    }
    setText(state, "The load balancer closed the stream. Reopen the logs to continue.");
  } catch (error) {
    if (!controller.signal.aborted) setText(state, `The stream was interrupted: ${error.message}.`);
  }
}

/** Append lines, and keep scrolling if the view is at the bottom. */
function add(texts) {
  const atEnd = lines.scrollHeight - lines.scrollTop - lines.clientHeight < 30;
  lines.append(...texts.map((text) => `${toPlainText(text)}\n`));
  while (lines.childNodes.length > MAX_LINES) lines.firstChild.remove();
  if (atEnd) lines.scrollTop = lines.scrollHeight;
}
