// Dashboard actions. Each one asks for confirmation, sends one request and shows the outcome.

import { call, service, toServicePath } from "./api.js";
import { runDialog } from "./dialog.js";
import { count, element, time } from "./format.js";
import { callWith } from "./plan.js";

const outcomes = document.getElementById("outcomes");

/** A success is shown for this long. A failure stays until it is dismissed, or until the next action. */
const SUCCESS_MS = 10000;

let shownService = service;

/** Name the service that the page shows. At `/lb/`, the address does not. */
export function setShownService(name) {
  shownService = name;
}

const amount = { name: "n", label: "How many", type: "number", min: 1, max: 1000, step: 1, value: 1, required: true };
const names = (hint) => ({ name: "hostnames", label: "Hostnames", hint });
const pace = (name, label, min, max, step) => ({ name, label, type: "number", min, max, step, placeholder: "The service's setting" });

/** Build the body of an add or remove request. The count is at least the number of hostnames. */
function toMembershipRequest({ n, hostnames }) {
  const list = hostnames.split(",").map((name) => name.trim()).filter(Boolean);
  return { n: Math.max(Number(n), list.length), hostnames: list };
}

/**
 * For each action: what `runDialog` takes, with a `request` instead of `send`, and `done` if the response is no sentence.
 * The dialog shows the plan of that request, unless `plan` is another one or null.
 */
const ACTIONS = {
  add: () => ({
    title: "Add replicas",
    confirm: (values) => `Add ${toMembershipRequest(values).n || ""}`.trim(),
    fields: [amount, names("Optional, separated by commas. The rest get generated names.")],
    progress: (values) => `Adding ${count(toMembershipRequest(values).n, "replica")}`,
    // Only the first further replica can split data, so typing does not repeat the inspection.
    plan: () => ["POST", "/lb/replicas/add", { n: 1 }],
    request: (values) => ["POST", "/lb/replicas/add", toMembershipRequest(values)],
    done: (members) => `done. The service now has ${members.N} (${members.replicas.join(", ")}).`,
  }),
  remove: (hostname) => ({
    title: hostname ? `Remove ${hostname}` : "Remove replicas",
    confirm: (values) => (hostname ? "Remove" : `Remove ${toMembershipRequest(values).n || ""}`.trim()),
    danger: true,
    fields: hostname ? [] : [amount, names("Optional, separated by commas. After these, replicas that are down are removed first, then the newest.")],
    progress: (values) => `Removing ${hostname ?? count(toMembershipRequest(values).n, "replica")}`,
    request: (values) => ["POST", "/lb/replicas/remove", hostname ? { n: 1, hostnames: [hostname] } : toMembershipRequest(values)],
    done: (members) => `done. The service now has ${count(members.N, "replica")}.`,
  }),
  restart: (hostname) => ({
    title: `Restart ${hostname}`,
    confirm: "Restart",
    progress: () => `Restarting ${hostname}`,
    request: () => ["POST", `/lb/replicas/${encodeURIComponent(hostname)}/restart`],
    done: (result) => (result.is_finishing_job ? "it restarts once it has finished its job" : "done"),
  }),
  scale: ({ name, desired }) => ({
    title: `Scale ${name}`,
    confirm: ({ replicas }) => `Scale to ${replicas}`,
    fields: [{ name: "replicas", label: "Workers", type: "number", min: 0, max: 1000, step: 1, value: desired, required: true }],
    progress: ({ replicas }) => `Scaling ${name} to ${replicas}`,
    request: ({ replicas }) => ["POST", `/lb/processes/${encodeURIComponent(name)}/scale`, { replicas: Number(replicas) }],
    done: () => "done",
  }),
  "run-cron": (name) => ({
    title: `Run ${name} now`,
    text: "The job runs once in the current version. Its schedule does not change.",
    confirm: "Run",
    progress: () => `Starting ${name}`,
    plan: null,
    request: () => ["POST", `/lb/cron/${encodeURIComponent(name)}/run`],
    done: ({ id }) => `started as ${id}`,
  }),
  deploy: ({ hasImage }) => ({
    title: "Deploy a version",
    text: "The new version is rolled out to all replicas. Leave the fields unchanged for a rolling restart.",
    confirm: "Deploy",
    // No field changes which replicas go, so typing does not repeat the inspection.
    plan: () => ["POST", "/lb/deploy"],
    fields: [
      ...(hasImage ? [{ name: "image", label: "Image", hint: "Leave empty to keep the current image." }] : []),
      { name: "command", label: "Command", hint: "Leave empty to keep the current command." },
      { name: "env", label: "Environment", rows: 3, hint: "NAME=VALUE, one per line. NAME alone removes the variable." },
      pace("batch", "Batch size", 1, 1000, 1),
      pace("canary", "Canary percentage", 1, 100, 1),
      pace("bake", "Bake time in seconds", 0, 86400, "any"),
    ],
    progress: () => "Deploying",
    request: (values) => ["POST", "/lb/deploy", deployment(values)],
    done: (state) => `the deployment of version ${state.to.version} has started`,
  }),
  "roll-back": (version) => ({
    title: "Roll back",
    text: version ? `All replicas are rolled back to version ${version}.` : "The deployment stops, and its replicas are removed.",
    confirm: "Roll back",
    danger: true,
    progress: () => "Rolling back",
    request: () => ["DELETE", version ? `/lb/deploy?version=${version}` : "/lb/deploy"],
    done: () => "the rollback has started",
  }),
  pause: () => ({
    title: "Pause all requests",
    text: "Requests are queued until the time is up or you resume.",
    confirm: ({ seconds }) => (Number(seconds) > 0 ? `Pause for ${Number(seconds)} s` : "Pause"),
    danger: true,
    fields: [{ name: "seconds", label: "Seconds", type: "number", min: 0.1, max: 3600, step: "any", value: 30, required: true }],
    progress: () => "Pausing",
    plan: null,
    request: ({ seconds }) => ["POST", "/lb/pause", { seconds: Number(seconds) }],
  }),
  resume: ({ isMoved = false } = {}) => ({
    title: "Resume",
    text: isMoved
      ? "This calls off the move, and starts the whole project on this server again. Its workers and cron jobs would then run beside those of the new server."
      : "Requests are forwarded to the replicas again.",
    confirm: "Resume",
    danger: isMoved,
    progress: () => "Resuming",
    plan: null,
    request: () => ["POST", "/lb/resume"],
  }),
  "sign-out": () => ({
    title: "Sign out",
    text: "You will need the admin token to sign in again.",
    confirm: "Sign out",
    progress: () => "Signing out",
    plan: null,
    request: () => ["DELETE", "/lb/session"],
    after: () => location.reload(),
  }),
};

function deployment({ image = "", command, env, ...numbers }) {
  const body = {};
  for (const [name, value] of Object.entries(numbers)) if (value !== "") body[name] = Number(value);
  if (image.trim()) body.image = image.trim();
  if (command.trim()) body.command = command.trim();
  const lines = env.split("\n").map((line) => line.trim()).filter(Boolean);
  if (lines.length) {
    body.env = Object.fromEntries(
      lines.map((line) => {
        const at = line.indexOf("=");
        return at < 0 ? [line, null] : [line.slice(0, at), line.slice(at + 1)];
      }),
    );
  }
  return body;
}

/** Confirm and run an action, then show its outcome. The subject is what the entry in `ACTIONS` takes. */
export async function act(name, subject) {
  const action = { done: String, ...ACTIONS[name](subject) };
  const { request, plan = request } = action;

  // The dialog stays with its service, even if others come or go while it is open.
  const owner = shownService;
  const scope = ([method, path, body]) => [method, toServicePath(path, owner), body];
  const send = (values, consent) => (plan ? callWith(scope(request(values)), `consent=${consent}`) : call(...scope(request(values))));

  clearOutcomes();
  const sent = await runDialog({ ...action, plan: plan && ((values) => scope(plan(values))), send });
  if (sent === null) return;

  // The user may have closed the dialog before the response.
  const progress = action.progress(sent.values);
  const line = element("li", { class: "doing", text: `${time(new Date())} ${progress}…` });
  outcomes.prepend(line);
  try {
    finish(line, "good", `${progress}: ${action.done(await sent.response)}`);
    setTimeout(() => line.remove(), SUCCESS_MS);
    action.after?.();
  } catch (error) {
    finish(line, "bad", `${progress} failed: ${error.message}`);
  }
}

/** Remove the outcomes of the actions that have ended. */
export function clearOutcomes() {
  for (const line of outcomes.querySelectorAll("li:not(.doing)")) line.remove();
}

function finish(line, kind, text) {
  line.className = kind;
  const dismiss = element("button", { class: "plain", "aria-label": `Dismiss: ${text}`, text: "×" });
  dismiss.addEventListener("click", () => line.remove());
  line.replaceChildren(`${time(new Date())} ${text}`, dismiss);
}
