// The dashboard's entry point. It handles events, updates the state, and renders at most once per frame.

import { act, clearOutcomes, setShownService } from "./actions.js";
import { call, onSignIn, RequestError, session } from "./api.js";
import { Chart, redrawAll, spanIntervals } from "./charts.js";
import { Deployment, isInProgress } from "./deployment.js";
import { refreshPlans, runDialog } from "./dialog.js";
import { addFailures, resetFailures, showResponses, showHttpVersions } from "./failures.js";
import { element, milliseconds, number, toSentence, setText, time } from "./format.js";
import * as journal from "./journal.js";
import { showReplicaOutput } from "./output.js";
import { Playground } from "./playground.js";
import { Processes } from "./processes.js";
import { Ring } from "./ring.js";
import { Scaling } from "./scaling.js";
import { refreshServices, showServices } from "./services.js";
import { State } from "./state.js";
import { follow } from "./stream.js";
import { Table } from "./table.js";

const state = new State();
const table = new Table((action, hostname) => {
  if (action === "output") showReplicaOutput(state.replicas.get(hostname));
  else act(action, hostname);
});
const processes = new Processes();
const scaling = new Scaling();
const ring = new Ring((current) => {
  state.ring = current;
  state.shares = Object.fromEntries(current.replicas.map((replica) => [replica.hostname, replica.share]));
  show();
});

const playground = new Playground(state, () => ring.refresh(0), forgetPast);

/** Drop what the page remembers from before a reset of the playground. The list of events stays, as a log does. */
function forgetPast() {
  clearOutcomes();
  resetFailures();
  Object.assign(trafficHistory, { at: [], samples: [], sums: {} });
  table.setHistories({});
  ring.refresh(0);
  refreshServices();
}

/** What the buttons in the header act on, by action. */
const subjects = {};
let canDeploy = false;

const deployment = new Deployment((latest, rollbackTarget) => {
  const isDeploying = isInProgress(latest);
  canDeploy = !isDeploying;
  subjects.deploy = { hasImage: latest.to.image !== null };

  // A deployment that is running, or whose rollback has failed, is undone. The first one has no version before it.
  const isUndo = isDeploying || latest.state === "failed";
  const target = isUndo ? latest.from?.version : rollbackTarget;
  subjects["roll-back"] = target;
  button("roll-back").hidden = latest.state === "rolling-back" || (!isUndo && target === null);
  setText(button("roll-back"), target ? `Roll back to version ${target}…` : "Cancel the deployment…");
  show();
});

const charts = {
  rate: new Chart("chart-rate", [
    { label: "requests", colour: "--accent", fill: true },
    { label: "errors", colour: "--bad" },
  ]),
  latency: new Chart("chart-latency", [
    { label: "median", colour: "--accent" },
    { label: "99th percentile", colour: "--second" },
  ], milliseconds),
  inFlight: new Chart("chart-in-flight", [{ label: "in flight", colour: "--accent", fill: true }]),
};

function button(action) {
  return document.querySelector(`button[data-action="${action}"]`);
}

// Rendering

let frame = 0;

/** Schedule rendering for the next animation frame. */
function show() {
  frame ||= requestAnimationFrame(() => {
    frame = 0;
    table.show(state);
    playground.show();
    document.body.classList.toggle("single", runId !== null && state.desired < 2);
    const [inFlight, rate, errors, p50, p99] = state.totals;
    const values = {
      rate: number(rate),
      errors: number(errors),
      p50: milliseconds(p50),
      p99: milliseconds(p99),
      "in-flight": number(inFlight),
    };
    for (const [name, text] of Object.entries(values)) setText(document.querySelector(`[data-value="${name}"]`), text);
    showPause();

    // The result of an experiment has to belong to its settings and its replicas.
    for (const action of ["add", "remove", "roll-back", "pause"]) button(action).disabled = state.isExperimentRunning;
    button("deploy").disabled = state.isExperimentRunning || !canDeploy;
  });
}

function showPause() {
  const paused = state.pauseLeft > 0;
  const notice = document.getElementById("pause");
  notice.hidden = !paused;
  button("resume").hidden = !paused && !state.maintenance;
  if (paused) setText(notice, `Requests are paused for up to ${Math.ceil(state.pauseLeft)} s more.`);
}

// Traffic history

const trafficHistory = { count: 0, maxSamples: 300, step: 5, at: [], samples: [], sums: {} };

/** Append a sample that the load balancer took at the Unix time `at`. */
function addSample(at, sample) {
  const { at: times, samples, maxSamples } = trafficHistory;

  // A chart needs ascending times, but the load balancer's clock may have been set back.
  while (times.at(-1) >= at) {
    times.pop();
    samples.pop();
  }

  times.push(at);
  samples.push(sample);
  while (samples.length > maxSamples) {
    times.shift();
    samples.shift();
  }
}

function setHistory(history) {
  trafficHistory.count = history.count;
  trafficHistory.maxSamples = history.kept;
  trafficHistory.step = history.step;
  Object.assign(trafficHistory, { at: [], samples: [], sums: {} });
  history.whole.forEach((sample, index) => addSample(history.times[index], sample));
  state.pauseLeft = history.pause_left;
  table.setHistories(history.replicas);
  if (history.times.length) showResponses(history.answers, history.times.at(-1));
  showHttpVersions(history.http ?? {});
  addFailures(history.failures, history.failure_count);
  drawCharts();
  show();
}

function addTraffic(traffic) {
  if (traffic.count <= trafficHistory.count) return;
  showResponses(traffic.answers, traffic.time);
  showHttpVersions(traffic.http ?? {});
  addFailures(traffic.failures, traffic.failure_count);
  trafficHistory.count = traffic.count;
  addSample(traffic.time, traffic.whole);
  state.totals = traffic.recent;
  state.traffic = traffic.replicas;
  state.requestTotals = traffic.totals;
  state.heartbeats = traffic.heartbeats;
  state.pauseLeft = traffic.pause_left;
  for (const [hostname, row] of Object.entries(traffic.replicas)) trafficHistory.sums[hostname] = (trafficHistory.sums[hostname] ?? 0) + row[1];
  if (traffic.count % trafficHistory.step === 0) {
    const points = Object.entries(trafficHistory.sums).map(([hostname, sum]) => [hostname, sum / trafficHistory.step]);
    trafficHistory.sums = {};
    table.addPoints(Object.fromEntries(points), trafficHistory.maxSamples / trafficHistory.step);
    scaling.refresh();
  }
  drawCharts();
  show();
}

function drawCharts() {
  if (document.hidden) return;
  const column = (index) => trafficHistory.samples.map((row) => row[index]);
  charts.rate.draw(spanIntervals([trafficHistory.at, column(1), column(2)]));
  charts.latency.draw(spanIntervals([trafficHistory.at, column(3), column(4)]));
  charts.inFlight.draw([trafficHistory.at, column(0)]);
}

// Events

let refreshing = 0;

/** Fetch the replicas again, at most twice per second. */
function refreshRows() {
  refreshing ||= setTimeout(async () => {
    refreshing = 0;
    const fleet = await call("GET", "/lb/replicas").catch(() => null);
    if (fleet !== null) {
      state.setFleet(fleet);
      show();
    }
  }, 500);
}

/** Measuring costs the load balancer CPU time for each replica, so a larger fleet is measured less often. */
const LARGE_FLEET = 20;
const LARGE_FLEET_PAUSE_MS = 3000;

let nextMeasurementAt = 0;

/** Fetch the memory and CPU of the replicas. The load balancer measures them only on request. */
async function refreshUsage() {
  if (performance.now() < nextMeasurementAt) return;

  nextMeasurementAt = Infinity;
  state.usage = (await call("GET", "/lb/usage").catch(() => null))?.replicas ?? {};
  nextMeasurementAt = Object.keys(state.usage).length > LARGE_FLEET ? performance.now() + LARGE_FLEET_PAUSE_MS : 0;

  processes.showWorkers(state.usage);
  show();
}

function handleEvent(event, id) {
  journal.add(event, id);
  refreshPlans();
  if (event.event === "deployment") {
    deployment.refresh(0);
    ring.refresh(); // The policy may have changed.
    refreshRows(); // A version that changes only settings takes over the replicas without an event of theirs.
  } else if (event.event === "scaling") scaling.refresh();
  else if (event.event === "paused" || event.event === "resumed") {
    state.maintenance = event.maintenance === true;
    state.pauseLeft = event.event === "paused" && !state.maintenance ? Math.max(state.pauseLeft, 1) : 0;
  } else if (event.replica !== undefined && event.process === undefined) {
    const { changesRing, needsRefetch } = state.apply(event);
    playground.followEvent();
    if (changesRing) {
      ring.refresh();
      refreshServices();
    }
    if (needsRefetch) refreshRows();
  }
  show();
}

// Connection and sign-in

const connection = document.getElementById("connection");
let runId = null;
let lostAt = null;

function setConnection(kind, text) {
  connection.dataset.state = kind;
  setText(connection, text);
}

async function askForToken() {
  const current = await session().catch(() => ({}));
  if (current.signed_in) return;

  // A guest may continue without the token, and has only asked for something that needs it.
  const isGuest = current.valid === true;
  const sent = await runDialog({
    title: "Sign in",
    text: isGuest ? "This needs the admin token." : "Enter the admin token of the load balancer.",
    advice: describeToken(current),
    fields: [{ name: "token", label: "Admin token", type: "password", required: true, autocomplete: "current-password" }],
    confirm: "Sign in",
    mandatory: !isGuest,
    progress: () => "Signing in",
    send: ({ token }) => call("POST", "/lb/session", { token: token.trim() }).catch((error) => {
      throw new Error(error.message.replace(`. ${current.advice}`, "")); // The dialog already shows the advice.
    }),
  });
  if (sent === null) throw new RequestError(401, "this needs the admin token");

  await sent.response;
  button("sign-out").hidden = false;
}

/** Return the paragraph that says how to get the token. */
function describeToken({ advice, token_command: command }) {
  if (!command) return advice ? element("p", { text: toSentence(advice) }) : "";
  return element("p", { text: "To print it, run this where the load balancer runs: " }, element("code", { class: "command", text: command }));
}

let signingIn = null;

/** Prompt for the token. Concurrent requests share one prompt. */
function signIn() {
  signingIn ??= askForToken().finally(() => {
    signingIn = null;
  });
  return signingIn;
}

const handlers = {
  fleet(fleet, id) {
    if (runId !== null && runId !== id) journal.addNotice("the load balancer was restarted; some events may be missing", "warn");
    if (runId !== id) resetFailures();
    runId = id;
    state.setFleet(fleet);
    refreshPlans();
    ring.refresh(0);
    deployment.refresh(0);
    scaling.refresh();
    show();
  },
  history: setHistory,
  traffic: addTraffic,
  event: handleEvent,
  open() {
    if (lostAt !== null) journal.addNotice(`reconnected; the connection was lost at ${time(lostAt)}`, "good");
    lostAt = null;
    setConnection("live", "Connected");
  },
  lost() {
    if (lostAt === null) lostAt = new Date();
    setConnection("lost", `Connection lost at ${time(lostAt)}. Reconnecting…`);
  },
  async refused() {
    const now = await session().catch(() => null);
    if (now !== null && !now.valid) await signIn();
  },
};

// Startup

document.querySelector("header .actions").addEventListener("click", (event) => {
  const { action } = event.target.dataset;
  if (action) act(action, subjects[action]);
});

const themes = { auto: "system", light: "light", dark: "dark" };
const themeButton = document.getElementById("theme");

function updateThemeLabel() {
  const theme = document.documentElement.dataset.theme ?? "auto";
  themeButton.setAttribute("aria-label", `Theme: ${themes[theme]}`);
  themeButton.title = `Theme: ${themes[theme]}`;
}

themeButton.addEventListener("click", () => {
  // Each click changes the colours. On its way back to the system's theme, the page follows the system again.
  const opposite = matchMedia("(prefers-color-scheme: dark)").matches ? "light" : "dark";
  const next = document.documentElement.dataset.theme === opposite ? "auto" : opposite;
  if (next === "auto") delete document.documentElement.dataset.theme;
  else document.documentElement.dataset.theme = next;
  localStorage.setItem("theme", next);
  updateThemeLabel();
  redrawAll();
});
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", redrawAll);
document.addEventListener("visibilitychange", drawCharts);
updateThemeLabel();

onSignIn(signIn);
setInterval(show, 1000);
const first = await session().catch(() => ({ required: false, valid: true }));
if (!first.valid) await signIn();
button("sign-out").hidden = !first.required && !first.signed_in;
follow(handlers);
await playground.refresh(); // The page would jump if the playground appeared after the other panels.
showServices(() => playground.getStatusPath(), (current, lastMinute, hasProblems) => {
  setShownService(current.service);
  if (current.service === "default") playground.refresh();
  // No event announces that a replica has become stuck, unhealthy or avoided, or that this has ended.
  const isAnyMarked = [...state.replicas.values()].some((row) => row.condition || row.avoided);
  if (hasProblems || isAnyMarked || current.traffic.requests) refreshRows();
  state.lastMinute = lastMinute ?? {};
  state.maintenance = current.front.some((entry) => entry.rule === "maintenance");
  subjects.resume = { isMoved: current.is_moved };
  // No event announces the build and release commands with which a deployment begins.
  if (current.deploying && !deployment.isPolling) deployment.refresh(0);
  processes.show(current, state.usage);
  show();
  if (!document.hidden && (current.served_by === "replicas" || current.workers.length)) refreshUsage();
});
