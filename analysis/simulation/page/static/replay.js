// The replay of a run: one step at a time, or played. The trace stands in the page as JSON.

import { countUntil } from "./variables.js";
import { Run, describe, describeFate, describeMessage, describeOperation, show, showTime } from "./model.js";
import { byId, draw, enableTips, make, makeTypeLegend } from "./draw.js";
import { NodesView } from "./nodes.js";
import { Lanes } from "./lanes.js";

const MOST_EVENTS = 60;
const MOST_OF_CHAIN = 80;

const run = Run.of(JSON.parse(byId("trace").textContent));
const lanes = new Lanes(byId("lanes"), run);
const nodesView = new NodesView();
const last = Math.max(1, Math.ceil(run.end));
const view = { time: 0, span: 1, from: 0, playing: false, stamp: 0, drawn: false };

// -- what does not change --------------------------------------------------------------------------------------

/** Labels of the settings whose keys in a trace do not explain themselves. */
const SETTING_LABELS = { patience: "client timeout", pause: "think time", operations: "operations per client" };

function showHeader() {
  const { algorithm, seed, settings = {}, nodes, clients } = run.header;
  document.title = `Replay: ${algorithm}, seed ${seed}`;
  byId("title").textContent = `Replay: ${algorithm}`;
  const others = Object.entries(settings).filter(([, value]) => value && !Array.isArray(value));
  const told = others.filter(([name]) => !["algorithm", "seed", "nodes", "clients"].includes(name));
  const count = ({ length }, noun) => `${length} ${noun}${length === 1 ? "" : "s"}`;
  const list = [`seed ${seed}`, count(nodes, "node"), count(clients, "client"), ...told.map(([name, value]) => `${SETTING_LABELS[name] ?? name} ${show(value)}`)];
  if (settings.faults?.length) list.push(...settings.faults);
  byId("settings").textContent = list.join(", ");
}

function showVerdict() {
  const verdict = run.verdict;
  const element = byId("verdict");
  const kind = verdict?.holds === true ? "holds" : verdict?.holds === false ? "violated" : "open";
  const sign = { holds: "✓ ", violated: "✗ ", open: "" }[kind];
  element.className = `verdict ${kind}`;
  element.textContent = verdict ? sign + verdict.sentence : "Nothing was checked.";
  for (const id of lanes.violating) {
    const operation = run.operations.get(id);
    if (!operation) continue;
    const button = make("button", describeOperation(operation), { type: "button" });
    button.addEventListener("click", () => go(operation.returned ?? operation.invoked));
    const item = document.createElement("li");
    item.append(button);
    byId("contradictions").append(item);
  }
}

/** Draw the whole run on one line: messages, crashes, partitions and the operations that contradict each other. */
function drawOverview() {
  const svg = byId("overview");
  const width = Math.max(svg.clientWidth, 200);
  svg.setAttribute("viewBox", `0 0 ${width} 34`);
  const x = (time) => (Math.min(time, last) / last) * width;
  const counts = new Array(Math.min(240, last)).fill(0);
  for (const { sent } of run.messages.values()) counts[Math.min(counts.length - 1, Math.floor((sent / last) * counts.length))]++;
  const most = Math.max(1, ...counts);
  const parts = [];
  for (const [index, { t, groups }] of run.partitions.entries()) {
    const end = run.partitions[index + 1]?.t ?? last;
    if (groups) parts.push(draw("rect", { class: "cut", x: x(t), y: 0, width: Math.max(1, x(end) - x(t)), height: 34 }));
  }
  for (const [index, count] of counts.entries()) {
    const height = (count / most) * 22;
    parts.push(draw("rect", { class: "traffic", x: (index / counts.length) * width, y: 34 - height, width: (width / counts.length) * 0.8, height }));
  }
  for (const list of run.states.values()) {
    for (const { t, state } of list) if (state === "crashed") parts.push(draw("rect", { class: "crash", x: x(t), y: 8, width: 3, height: 26 }));
  }
  for (const id of lanes.violating) {
    const operation = run.operations.get(id);
    if (operation) parts.push(draw("rect", { class: "violating", x: x(operation.invoked), y: 0, width: Math.max(3, x(operation.returned ?? run.end) - x(operation.invoked)), height: 9 }));
  }
  view.seen = draw("rect", { class: "seen", y: 1, height: 32, x: 0, width: 1 });
  svg.replaceChildren(...parts, view.seen);
}

// -- what follows the step -------------------------------------------------------------------------------------

/** Return the index of the first event after a time. */
const after = (time) => countUntil(run.events, time);

function line(time, text, message) {
  const item = document.createElement("li");
  item.append(make("time", showTime(time)));
  if (message === undefined) item.append(make("span", text));
  else {
    const button = make("button", text, { type: "button" });
    button.addEventListener("click", () => choose(message));
    item.append(button);
  }
  return item;
}

function showEvents() {
  const end = after(view.time);
  const shown = run.events.slice(Math.max(0, end - MOST_EVENTS), end).reverse();
  byId("events").replaceChildren(...shown.map((event) => line(event.t, describe(event, run), run.messages.has(event.id) ? event.id : undefined)));
}

function showChain() {
  const ids = lanes.chosen === null ? [] : [...run.chain(lanes.chosen)].sort((left, right) => left - right);
  byId("hint").hidden = ids.length > 0;
  const items = ids.slice(0, MOST_OF_CHAIN).map((id) => {
    const message = run.messages.get(id);
    const item = line(message.sent, `${describeMessage(message)} (${describeFate(message)})`, id);
    if (id === lanes.chosen) item.classList.add("chosen");
    return item;
  });
  if (ids.length > MOST_OF_CHAIN) items.push(make("li", `and ${ids.length - MOST_OF_CHAIN} more`));
  byId("chain").replaceChildren(...items);
}

/** Draw everything for the present time. */
function render() {
  view.drawn = true;
  if (view.time < view.from + view.span * 0.05 || view.time > view.from + view.span * 0.85) view.from = view.time - view.span * (view.playing ? 0.3 : 0.6);
  view.from = Math.max(0, Math.min(view.from, last - view.span));
  const left = lanes.draw(view.from, view.span, view.time);
  byId("crowded").hidden = left === 0;
  byId("crowded").textContent = `${left} more messages are not drawn: choose a smaller window.`;
  byId("slider").value = String(Math.round(view.time));
  byId("slider").setAttribute("aria-valuetext", `step ${showTime(view.time)} of ${last}`);
  byId("time").textContent = `${showTime(view.time)} / ${last}`;
  const scale = byId("overview").viewBox.baseVal.width / last;
  view.seen.setAttribute("x", String(view.from * scale));
  view.seen.setAttribute("width", String(Math.max(3, view.span * scale)));
  nodesView.draw(run, view.time);
  showEvents();
}

function later() {
  if (!view.drawn) return;
  view.drawn = false;
  requestAnimationFrame(render);
}

// -- what the user does ----------------------------------------------------------------------------------------

function go(time) {
  view.time = Math.max(0, Math.min(last, time));
  later();
}

function choose(id) {
  lanes.chosen = id;
  showChain();
  later();
}

function zoom(span) {
  view.from = view.time - (view.time - view.from) * (Math.min(span, last) / view.span);
  view.span = Math.min(span, last);
  later();
}

function play(playing) {
  if (playing && view.time >= last) view.time = 0;
  view.playing = playing;
  view.stamp = performance.now();
  byId("play").textContent = playing ? "Pause" : "Play";
  if (playing) requestAnimationFrame(frame);
  later();
}

function frame(stamp) {
  if (!view.playing) return;
  const passed = Math.min(stamp - view.stamp, 250) / 1000;
  if (passed > 0) go(view.time + passed * Number(byId("speed").value));
  view.stamp = Math.max(view.stamp, stamp);
  if (view.time >= last) play(false);
  else requestAnimationFrame(frame);
}

function nextEvent(direction) {
  const index = direction > 0 ? after(view.time) : after(view.time - 1e-9) - 1;
  go(run.events[index]?.t ?? (direction > 0 ? last : 0));
}

function zoomBy(direction) {
  const list = byId("window");
  list.selectedIndex = Math.max(0, Math.min(list.options.length - 1, list.selectedIndex + direction));
  zoom(Number(list.value));
}

const KEYS = {
  ArrowLeft: (event) => (event.shiftKey ? nextEvent(-1) : go(Math.ceil(view.time) - 1)),
  ArrowRight: (event) => (event.shiftKey ? nextEvent(1) : go(Math.floor(view.time) + 1)),
  Home: () => go(0),
  End: () => go(last),
  " ": () => play(!view.playing),
  "+": () => zoomBy(-1),
  "-": () => zoomBy(1),
  Escape: () => choose(null),
};

function onKey(event) {
  if (event.ctrlKey || event.altKey || event.metaKey) return;
  const inside = event.target.closest("select, button, .scroll, .collection, .wide");
  if (inside && (inside.matches(":not(button)") ? event.key !== "Escape" : event.key === " ")) return;
  const act = KEYS[event.key];
  if (!act) return;
  event.preventDefault();
  act(event);
}

function describeTarget(target, x, y) {
  if (!byId("lanes").contains(target)) return null;
  const place = byId("lanes").getBoundingClientRect();
  return lanes.tell(target, x - place.left, y - place.top);
}

function onClick(event) {
  const message = event.target.closest("[data-message]");
  const operation = run.operations.get(Number(event.target.closest("[data-operation]")?.dataset.operation));
  if (message) return choose(Number(message.dataset.message));
  if (operation) return go(operation.invoked);
  const x = event.clientX - byId("lanes").getBoundingClientRect().left;
  if (x >= lanes.left) go(Math.round(lanes.timeAt(x)));
  return undefined;
}

/** Open at the violation, or else at a message: the latest of a live run, and the first of any other. */
function findOpeningTime() {
  const violating = run.operations.get([...lanes.violating][0]);
  if (violating) return violating.invoked;

  const message = [...run.messages.values()].at(run.header.live ? -1 : 0);
  return Math.min(last, Math.ceil(message?.due ?? 0));
}

function listen() {
  const press = (id, act) => byId(id).addEventListener("click", act);
  press("start", () => go(0));
  press("back", () => go(Math.ceil(view.time) - 1));
  press("play", () => play(!view.playing));
  press("forward", () => go(Math.floor(view.time) + 1));
  press("finish", () => go(last));
  byId("slider").addEventListener("input", (event) => go(Number(event.target.value)));
  byId("window").addEventListener("change", (event) => zoom(Number(event.target.value)));
  byId("overview").addEventListener("click", (event) => {
    const place = byId("overview").getBoundingClientRect();
    go(Math.round(((event.clientX - place.left) / place.width) * last));
  });
  enableTips(describeTarget);
  byId("lanes").addEventListener("click", onClick);
  document.addEventListener("keydown", onKey);
  addEventListener("resize", () => { drawOverview(); later(); });
}

if (innerWidth < 600) byId("window").value = "20";
if (innerWidth > 1800) byId("window").value = "80";
// A short run with a violation is shown whole, because its last operation is the one that fails.
if (innerWidth >= 1000 && lanes.violating.size && last > 40 && last <= 80) byId("window").value = "80";
view.span = Math.min(Number(byId("window").value), last);
byId("slider").max = String(last);
showHeader();
byId("types").append(...makeTypeLegend(run));
showVerdict();
drawOverview();
listen();
view.time = findOpeningTime();
view.from = view.time - view.span * 0.3;
render();
