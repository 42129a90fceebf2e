// The page of the simulator. A worker runs Python with one simulation: it gets a command at a time, and gives one reply.
// The page asks for the next part of the run when it has shown the last, so that the worker is never far ahead.

import { Run, brief, describe, describeOperation, showTime, stored } from "./model.js";
import { make, showTip } from "./draw.js";
import { Editor } from "./editor.js";
import { Ladder, prose } from "./ladder.js";
import { Simulation, pack, unpack } from "./link.js";
import { Examiner } from "./trials.js";
import { World } from "./world.js";

const KEPT_EVENTS = 40;
const KEPT_OUTPUT = 4000;
const AHEAD_SECONDS = 0.12;
const OWN = "own";

/** Milliseconds after which the search for a violation ends. */
const SEARCH = 60_000;

/** Steps that pass at once on the way to a violation. */
const LEAP = 20;

/** Pixels that stay free below the world for its legend. */
const LEGEND_HEIGHT = 34;

/** Fields with options of the command: the id of each, its usual value, and the factor from the option to the field. */
const FIELDS = {
  "--nodes": ["set-nodes", "5", 1], "--clients": ["set-clients", "3", 1], "--seed": ["set-seed", "1", 1], "--delay": ["set-delay", "1:10"],
  "--loss": ["set-loss", "0", 100], "--duplicate": ["set-duplicate", "0", 100], "--check": ["set-check", ""],
};

const byId = (id) => document.getElementById(id);
const editor = new Editor(byId("code"), byId("lines"), byId("colours"));

/** What the page does: `empty`, `busy`, `running` or `paused`. A simulation is open when it runs or is paused.
 *  `found` has the options of a run that a search has found, `result` what a search says while no run is shown. */
const page = { found: null, result: null, state: "empty", ready: false, run: new Run(), shown: 0, known: 0, stamp: 0, opened: null, changed: false, asking: false, algorithms: [] };

const ladder = new Ladder(await (await fetch("exercises.json")).json(), chooseExercise);

const simulation = new Simulation({
  ready(ready) {
    page.ready = ready;
    enter(page.state);
    byId("loading").hidden = ready;
  },
  failed: (why) => { byId("loading").textContent = `Python cannot be loaded. Reload the page to try again. (${why})`; },
  busy,
});
const examiner = new Examiner(simulation, (line) => page.state === "busy" && busy(line));

function busy(line) {
  note(`The algorithm is still running at line ${line}. If that is an infinite loop, press Stop.`, true);
  editor.mark(line);
}

const world = new World(byId("world"), {
  lose: (id) => meddle({ do: "lose", id }),
  toggle: (node) => (stateOf(node) === "crashed" ? meddle({ do: "restart", node }) : crash(node)),
  partition: (groups) => meddle({ do: "partition", groups }),
  hint: (text) => note(text),
});

const stateOf = (node) => page.run.state(node, page.known);
const crash = (node) => meddle({ do: "crash", node, storage: byId("lose-storage").checked ? "lost" : "kept" });
const speed = () => 0.5 * 100 ** (Number(byId("speed").value) / 100);

// -- the simulation --------------------------------------------------------------------------------------------

/** Send a command, and take its reply, unless the user has begun another run meanwhile. */
async function ask(command) {
  const { run } = page;
  const reply = await simulation.ask(command);
  return run === page.run ? take(reply) : { stopped: true };
}

function hear(event) {
  page.run.add(event);
  if (event.e !== "error") return;
  note(describe(event, page.run), true);
  const line = /\bline (\d+)\b/.exec(event.text);
  if (line) editor.mark(Number(line[1]));
}

function take(reply) {
  const held = page.run.verdict?.holds !== false;
  for (const event of reply.events ?? []) hear(event);
  if (reply.now !== undefined) page.known = reply.now;
  if (reply.verdict) page.run.on_verdict(reply.verdict);
  if (reply.output) byId("output").textContent = (byId("output").textContent + reply.output).slice(-KEPT_OUTPUT);
  if (reply.refused) note(reply.refused, true);
  if (reply.line) editor.mark(reply.line);
  const violated = held && page.run.verdict?.holds === false;
  if (page.state === "running" && (reply.refused || reply.ended || violated)) {
    enter("paused");
    if (violated) revealVerdict();
  }
  page.changed = true;
  return reply;
}

// -- the options -----------------------------------------------------------------------------------------------

/** The options as words of the command. */
function options() {
  const words = [];
  for (const [option, [id, usual, factor]] of Object.entries(FIELDS)) {
    const { value } = byId(id);
    if (value !== usual) words.push(option, factor === 100 ? String(Number(value) / 100) : value);
  }
  if (ladder.chosen) words.push("--exercise", ladder.chosen.name);
  return [...words, ...byId("set-more").value.split(/\s+/).filter(Boolean)];
}

/** Show options in their fields. */
function fill(words) {
  const left = [...words];
  if (left.includes("--exercise")) left.splice(left.indexOf("--exercise"), 2);
  for (const [option, [id, usual, factor]] of Object.entries(FIELDS)) {
    const place = left.indexOf(option);
    const value = place < 0 ? usual : left.splice(place, 2)[1];
    byId(id).value = factor === 100 ? String(Number((Number(value) * 100).toPrecision(6))) : value;
    if (byId(id).validity.rangeOverflow) {
      byId(id).value = usual;
      left.push(option, value);
    }
  }
  byId("set-more").value = left.join(" ");
}

const chosen = () => page.algorithms.find(({ name }) => name === byId("algorithm").value);
const opening = () => ({ code: editor.text, name: chosen()?.name ?? OWN, options: options() });
const present = () => JSON.stringify(opening());

/** Put an address that carries the text and the options on the clipboard. */
async function share() {
  const { code, ...rest } = opening();
  location.hash = await pack(chosen()?.code === code ? rest : { code, ...rest });
  try {
    await navigator.clipboard.writeText(location.href);
    note("The link is on the clipboard. It contains the code and the options.");
  } catch {
    note("The link is now in the address bar. It contains the code and the options.");
  }
}

/** Take the text and the options that the address carries. Returns whether it has some. */
async function takeLink() {
  if (location.hash.length < 2) return false;
  try {
    const { name, code, options: words } = await unpack(location.hash.slice(1));
    ladder.choose(words.includes("--exercise") ? words[words.indexOf("--exercise") + 1] : "");
    byId("algorithm").value = code === undefined ? name : OWN;
    editor.text = code ?? chosen().code;
    fill(words);
    if (code !== undefined) note("This code is from a link. Your own code is kept until you edit this one.");
    return true;
  } catch {
    note("The link contains no code that this page can read.", true);
    return false;
  }
}

// -- commands --------------------------------------------------------------------------------------------------

/** Open a simulation, with the user's options or those of a run that was found. Returns whether the algorithm and the options are right. */
async function open(found = null) {
  if (!byId("settings").reportValidity()) return false;
  Object.assign(page, { run: new Run(), shown: 0, known: 0, opened: present(), result: null });
  offer(found);
  byId("output").textContent = "";
  note(null);
  editor.mark(null);
  enter("busy");
  const reply = await ask({ do: "open", ...opening(), options: found ?? options() });
  if (reply.stopped) return false;
  if (reply.refused) {
    preview();
    conclude("The simulation cannot run.", null);
    return false;
  }
  world.show(page.run);
  enter("paused");
  return true;
}

/** Open a simulation if there is none, or if the text or an option has changed. Returns whether one is open. */
const ready = async () => (page.state === "paused" && page.opened === present()) || open();

async function play() {
  if (!page.ready) return;
  if (page.state === "running") enter("paused");
  else if (await ready()) {
    page.stamp = performance.now();
    enter("running");
  }
}

async function step() {
  if (!page.ready || !(await ready())) return;
  await ask({ do: "run", until: Math.floor(page.known + 1e-9) + 1 });
}

/** End whatever runs, also code that does not come back. */
function stop() {
  examiner.stop();
  simulation.stop();
  preview();
  note(null);
  enter("empty");
}

/** Show the options of a run that was found beside the user's own. */
function offer(words) {
  page.found = words;
  byId("found").hidden = !words;
  byId("settings").classList.toggle("superseded", Boolean(words));
  byId("found-options").textContent = words?.join(" ") ?? "";
}

/** Open a run whose check fails, run it up to there, and say why. */
async function showViolation(words, why) {
  if (!(await open(words))) return;
  enter("busy");
  let reply = {};
  while (page.run.verdict?.holds !== false && !reply.ended && !reply.stopped && !reply.refused) {
    reply = await ask({ do: "run", until: page.known + Math.max(LEAP, page.known / 10) });
  }
  if (reply.stopped) return;
  if (why) note(why, true);
  enter("paused");
  revealVerdict();
}

/** Scroll to the verdict, and fit the world below it into the window. */
function revealVerdict() {
  showAll();
  const stage = byId("world").closest(".stage");
  const above = byId("world").getBoundingClientRect().top - stage.getBoundingClientRect().top;
  world.fit(innerHeight - above - LEGEND_HEIGHT);
  // If even the smallest drawing is too high, the buttons above the verdict give way.
  const fits = above + byId("world").getBoundingClientRect().height <= innerHeight;
  (fits ? stage : byId("verdict")).scrollIntoView();
}

/** Say what a search has come to, in the place of the verdict. */
function conclude(sentence, holds, state = "empty") {
  page.result = { sentence, holds };
  enter(state);
}

/** Go through the trials of the exercise, or through small worlds. Returns what `Examiner` does. */
async function examine(subject) {
  const { run } = page;
  const reply = await examiner.examine(subject, (findings, trials) => {
    byId("covered").hidden = !findings.length;
    byId("findings").replaceChildren(...findings.map(({ sentence }) => make("li", sentence)));
    conclude(`Trial ${findings.length} of ${trials} …`, null, "busy");
  });
  return run === page.run ? take(reply) : { stopped: true };
}

async function find() {
  if (!byId("settings").reportValidity()) return undefined;
  preview();
  note(null);
  editor.mark(null);
  conclude("Looking for a violation …", null, "busy");
  const subject = opening();
  const began = performance.now();
  let reply = await examine(subject);
  if (reply.stopped) return undefined;
  const { findings = [], summary = "" } = reply;
  const { grade, run, mistake } = findings.at(-1) ?? {};
  ladder.judge(grade === "RIGHT");
  const guess = mistake ? `A guess at the cause: ${mistake}` : "The run does not point to one cause. Press Replay to step through it.";
  if (run) return showViolation(run, grade === "WRONG" && (ladder.chosen ? guess : summary[0].toUpperCase() + summary.slice(1)));
  if (grade) note(null); // A slow trial may have left the note that the algorithm is still running.
  if (grade === "FAILS" || grade === "WRONG") {
    if (grade === "FAILS") conclude(`No verdict: ${summary}`, null);
    else conclude(`${ladder.chosen.name}: ${summary}.`, false);
    return revealVerdict();
  }
  if (grade && ladder.chosen) return conclude(`${ladder.chosen.name}: ${summary}.`, true);
  while (!reply.refused && (!reply.tried || performance.now() - began < SEARCH)) {
    conclude(`Looking for a violation: ${reply.tried ?? 0} seeds tried`, null, "busy");
    reply = await ask({ do: "find", ...subject, skip: reply.tried ?? 0 });
    if (reply.stopped) return undefined;
    if (reply.options) return showViolation(reply.options);
  }
  if (reply.refused) return conclude("The simulation cannot run.", null);
  return conclude(`No violation in ${reply.tried} seeds${summary && `, and ${summary}`}.`, true);
}

async function shorten() {
  enter("busy");
  note("Looking for a shorter run. This may take a minute; Stop ends it.");
  const reply = await ask({ do: "shorten" });
  if (reply.stopped) return;
  if (reply.options) await showViolation(reply.options);
  else enter("paused");
}

/** Show the world as it will be. */
function preview() {
  const names = (letter, id) => Array.from({ length: Math.min(10, Math.max(1, byId(id).value)) }, (_, index) => `${letter}${index + 1}`);
  page.run = Run.of([{ e: "run", seed: null, nodes: names("n", "set-nodes"), clients: names("c", "set-clients") }]);
  Object.assign(page, { shown: 0, known: 0, changed: true, result: null });
  offer(null);
  byId("covered").hidden = true;
  byId("output").textContent = "";
  world.show(page.run);
}

async function meddle(command) {
  if (page.state !== "paused" && page.state !== "running") return;
  note(null);
  await ask(command);
}

/** Make the replay, and do something with its address. */
async function replay(act) {
  const { replay: text } = await ask({ do: "replay" });
  if (!text) return;
  const address = URL.createObjectURL(new Blob([text], { type: "text/html" }));
  act(address);
  setTimeout(() => URL.revokeObjectURL(address), 60_000);
}

// -- what is shown ---------------------------------------------------------------------------------------------

function enter(state) {
  page.state = state;
  page.changed = true;
  nameRun();
  const open = state === "paused" || state === "running";
  for (const id of ["run", "step", "find"]) byId(id).disabled = !page.ready || state === "busy";
  for (const id of ["replay", "download", "cut", "heal", "shorten"]) byId(id).disabled = !open;
  byId("stop").disabled = state === "empty";
}

/** Name the button after what it does: a changed text or setting starts anew. */
function nameRun() {
  const same = page.state === "paused" && page.opened === present();
  const action = page.state === "running" ? "pause" : same ? "resume" : "run";
  byId("run").dataset.action = action;
  byId("run").textContent = { pause: "Pause", resume: "Resume", run: "Run" }[action];
}

function note(text, wrong = false) {
  byId("note").hidden = !text;
  byId("note").replaceChildren(prose("span", text ?? ""));
  byId("note").classList.toggle("wrong", wrong);
}

function showVerdict() {
  const verdict = page.run.verdict ?? page.result;
  const kind = verdict?.holds === true ? "holds" : verdict?.holds === false ? "violated" : "open";
  const text = { holds: "✓ ", violated: "✗ ", open: "" }[kind] + (verdict?.sentence ?? "Nothing has run yet.");
  if (byId("verdict").textContent === text) return;
  byId("verdict").textContent = text;
  byId("verdict").className = `verdict ${kind}`;
  byId("shorten").hidden = kind !== "violated" || (page.found ?? options()).includes("--script");
  byId("contradictions").replaceChildren(...Array.from(page.run.violating(), (id) => make("li", describeOperation(page.run.operations.get(id)))));
}

function actions(node) {
  const state = stateOf(node);
  if (state === "crashed") return [["Restart", () => meddle({ do: "restart", node })]];
  if (state === "paused") return [["Resume", () => meddle({ do: "resume", node })], ["Crash", () => crash(node)]];
  return [["Pause", () => meddle({ do: "pause", node })], ["Crash", () => crash(node)]];
}

/** Fill the table of nodes. Rows are kept, and buttons as long as they stay the same, so that the focus stays. */
function showNodes() {
  const body = byId("nodes");
  const { nodes } = page.run.header;
  while (body.rows.length > nodes.length) body.rows[body.rows.length - 1].remove();
  for (const [index, node] of nodes.entries()) {
    const row = body.rows[index] ?? nodeRow(body, node);
    const state = stateOf(node);
    const told = state + (page.run.leader(page.known) === node ? ", leader" : "");
    if (row.cells[2].textContent !== told) row.cells[2].textContent = told;
    row.cells[3].firstChild.textContent = brief(stored(page.run.storage(node, page.known)).join(", "), 2000);
    if (row.dataset.state === state) continue;
    row.dataset.state = state;
    row.cells[4].replaceChildren(...actions(node).map(([text, act]) => {
      const button = make("button", text, { type: "button", "aria-label": `${text} ${node}` });
      button.addEventListener("click", act);
      return button;
    }));
  }
}

function nodeRow(body, node) {
  const row = body.insertRow();
  const tick = make("input", "", { type: "checkbox", "aria-label": `Isolate ${node}`, value: node });
  row.append(make("td"), make("th", node, { scope: "row" }), make("td"), make("td"), make("td"));
  row.cells[0].append(tick);
  row.cells[3].append(make("span", "", { class: "mono value" }));
  return row;
}

function showEvents() {
  const items = page.run.events.slice(-KEPT_EVENTS).reverse().map((event) => {
    const item = make("li");
    item.append(make("time", showTime(event.t)), make("span", describe(event, page.run), event.e === "error" ? { class: "wrong" } : {}));
    return item;
  });
  byId("events").replaceChildren(...items);
}

function showAll() {
  page.changed = false;
  showVerdict();
  showNodes();
  showEvents();
  byId("pace").textContent = `${Math.round(speed() * 10) / 10} steps/s`;
}

/** Let the shown time follow the clock up to the known time, and ask for more before it gets there. */
function frame(stamp) {
  const passed = Math.min(Math.max(0, stamp - page.stamp), 250) / 1000;
  page.stamp = stamp;
  if (page.state === "paused") page.shown = page.known;
  if (page.state === "running") {
    page.shown = Math.min(page.known, page.shown + passed * speed());
    if (page.known - page.shown < AHEAD_SECONDS * speed() && !page.asking) {
      page.asking = true;
      ask({ do: "run", until: page.known + AHEAD_SECONDS * speed() }).then(() => { page.asking = false; });
    }
  }
  if (page.changed) showAll();
  byId("time").textContent = `step ${showTime(Math.floor(page.shown * 10) / 10)}`;
  if (world.run === page.run) world.draw(page.shown);
  requestAnimationFrame(frame);
}

// -- the start -------------------------------------------------------------------------------------------------

async function offerAlgorithms() {
  page.algorithms = await (await fetch("algorithms.json")).json();
  for (const { name, promise } of page.algorithms) byId("algorithm").append(make("option", name, { value: name, title: promise }));
  byId("algorithm").prepend(make("option", "your code", { value: OWN }));
  if (!(await takeLink())) chooseExercise();
}

/** Show the text and the options of the chosen exercise, or of the playground. */
function chooseExercise() {
  fill(ladder.chosen?.options.split(" ").filter(Boolean) ?? []);
  stop();
  editor.mark(null);
  const own = ladder.text();
  byId("algorithm").value = own ? OWN : page.algorithms[0].name;
  editor.text = own ?? page.algorithms[0].code;
}

function chooseAlgorithm() {
  editor.text = chosen()?.code ?? ladder.text() ?? page.algorithms[0].code;
  nameRun();
}

function onKey(event) {
  if (event.ctrlKey || event.altKey || event.metaKey || event.target.closest("input, select, textarea, button, summary, pre, code, .scroll")) return;
  const act = { " ": play, ArrowRight: step }[event.key];
  if (!act) return;
  event.preventDefault();
  act();
}

function cutTicked() {
  const ticked = [...byId("nodes").querySelectorAll("input:checked")].map((each) => each.value);
  const rest = page.run.header.nodes.filter((node) => !ticked.includes(node));
  if (!ticked.length || !rest.length) note("Select some of the nodes, but not all.");
  else meddle({ do: "partition", groups: [ticked, rest] });
}

function listen() {
  const press = (id, act) => byId(id).addEventListener("click", act);
  press("run", play);
  press("step", step);
  press("find", find);
  press("stop", stop);
  press("shorten", shorten);
  press("take", () => {
    fill(page.found);
    page.opened = JSON.stringify({ ...JSON.parse(page.opened), options: options() });
    offer(null);
    nameRun();
  });
  press("discard", stop);
  press("save", () => make("a", "", { href: `data:text/x-python,${encodeURIComponent(editor.text)}`, download: `${ladder.chosen?.name ?? "mine"}.py` }).click());
  press("share", share);
  press("replay", () => replay((address) => window.open(address)));
  press("download", () => replay((address) => make("a", "", { href: address, download: `replay-seed-${page.run.header.seed}.html` }).click()));
  press("cut", cutTicked);
  press("heal", () => meddle({ do: "heal" }));
  byId("algorithm").addEventListener("change", chooseAlgorithm);
  byId("settings").addEventListener("input", () => {
    if (page.state === "empty") preview();
    nameRun();
  });
  byId("settings").addEventListener("submit", (event) => event.preventDefault());
  byId("code").addEventListener("input", () => { byId("algorithm").value = OWN; ladder.save(editor.text); nameRun(); });
  byId("speed").addEventListener("input", () => { page.changed = true; });
  byId("world").addEventListener("pointermove", (event) => showTip(byId("tip"), world.drag ? null : world.tell(event.target), event));
  byId("world").addEventListener("pointerleave", () => { byId("tip").hidden = true; });
  document.addEventListener("keydown", onKey);
  addEventListener("resize", () => { if (world.run) world.layout(); });
}

listen();
preview();
requestAnimationFrame(frame);
await offerAlgorithms();
