// The page of the simulator. A worker runs Python with one simulation: it gets a command at a time, and gives one reply.
// The page asks for the next part of the run when it has shown the last, so that the worker is never far ahead.

import { Run, describe, describeOperation, showTime } from "./model.js";
import { Drafts, OWN, hasUnsavedDrafts } from "./drafts.js";
import { byId, enableTips, make, makeTypeLegend, prose, setChildren } from "./draw.js";
import { Editor } from "./editor.js";
import { EventList } from "./events.js";
import { Ladder } from "./ladder.js";
import { pack, unpack } from "./link.js";
import { NodesView } from "./nodes.js";
import { fillOptions, readOptions } from "./options.js";
import { load, save } from "./storage.js";
import { Stories } from "./stories.js";
import { Timeline } from "./timeline.js";
import { Examiner } from "./trials.js";
import { WorkerClient } from "./worker_client.js";
import { World } from "./world.js";

const MAX_OUTPUT_LINES = 200;
const AHEAD_SECONDS = 0.12;

/** A long scene of a story plays faster than the chosen speed, so that it takes about this many seconds. */
const SCENE_SECONDS = 6;

/** Milliseconds after which the search for a violation ends. */
const SEARCH = 60_000;

/** Steps that pass at once on the way to a violation. */
const LEAP = 20;

/** Pixels that stay free below the world for its legend. */
const LEGEND_HEIGHT = 34;

/** Marks a result of earlier code or options. */
const OUTDATED = "Before your change: ";

/** The layout has a single column. `page.css` has the same width. */
const narrowWindow = matchMedia("(max-width: 999px)");

const [algorithms, exercises, storyData, replayTemplate] = await Promise.all(
  ["algorithms", "exercises", "stories", "replay"].map(async (name) => (await fetch(`${name}.json`)).json()),
);

const page = {
  state: "empty", // `empty`, `busy`, `running` or `paused`. A simulation is open in the last two.
  ready: false, // whether Python has loaded
  run: new Run(),
  opened: null, // the code and the options of the run or the search
  shown: 0, // the step that is drawn
  known: 0, // the step that the worker has reached
  stamp: 0, // the time of the last frame
  frame: 0, // the ID of the requested animation frame, or 0 if there is none
  asking: false, // whether the worker is computing the next part of the run
  changed: false, // whether the tables and lists are out of date
  found: null, // the options of a run that a search has found
  result: null, // what a search says while no run is shown
  note: { text: null, wrong: false, isAboutRun: false }, // the arguments of the latest `note`
  scene: null, // the scene of a story that the run follows, until the user takes over
  drafts: null, // the code of the playground or of the chosen exercise
};

const isOpen = () => page.state === "paused" || page.state === "running";

const editor = new Editor(byId("code"), saveCode);
const ladder = new Ladder(exercises, chooseExercise, (exercise) => openDrafts(exercise).text);
const stories = new Stories(storyData, { begin: beginStory, play: playScene });
const nodesView = new NodesView(makeNodeControls);
const eventList = new EventList(byId("events"));
const timeline = new Timeline(byId("timeline"), seek);

const simulation = new WorkerClient({
  ready(ready) {
    page.ready = ready;
    stories.enable(ready);
    enter(page.state);
    byId("loading").hidden = ready;
  },
  failed(reason) {
    byId("loading").textContent = `Python cannot be loaded. ${reason}. Reload the page to try again.`;
    byId("loading").classList.add("wrong");
  },
  busy,
});
const examiner = new Examiner(simulation, (line) => page.state === "busy" && busy(line));

function busy(line, output) {
  showOutput(output);
  note(`The algorithm is still running at line ${line}. If that is an infinite loop, press Stop.`, true);
  markLine(line, "The algorithm is still running here.");
}

function markLine(line, message) {
  showCode(true);
  editor.mark(line, message);
}

const world = new World(byId("world"), {
  lose: (id) => meddle({ do: "lose", id }),
  toggle: (node) => (stateOf(node) === "crashed" ? meddle({ do: "restart", node }) : crash(node)),
  partition: (groups) => meddle({ do: "partition", groups }),
  hint: (text) => note(text),
});

const stateOf = (node) => page.run.state(node, page.known);
const crash = (node) => meddle({ do: "crash", node, storage: byId("lose-storage").checked ? "lost" : "kept" });

/** Return the steps per second. The slider scales the pace of a scene as it scales the usual 5 steps per second. */
function speed() {
  const usual = page.scene ? Math.max(5, (page.scene.until - page.scene.from) / SCENE_SECONDS) : 5;
  return usual * 10 ** (Number(byId("speed").value) / 50 - 1);
}

// -- the simulation --------------------------------------------------------------------------------------------

/** Send a command, and take its reply, unless the user has begun another run meanwhile. */
async function ask(command) {
  const { run } = page;
  const reply = await simulation.ask(command);
  return run === page.run ? take(reply) : { stopped: true };
}

function hear(event) {
  page.run.add(event);

  // A warning must not replace an error, because the verdict refers to the error.
  const isShown = event.e === "error" || (event.e === "warning" && !page.run.errors.length);
  if (!isShown) return;

  note(describe(event, page.run), true);
  const line = /\bline (\d+)\b/.exec(event.text);
  if (line) markLine(Number(line[1]), event.text);
}

function take(reply) {
  const held = page.run.verdict?.holds !== false;
  for (const event of reply.events ?? []) hear(event);
  if (reply.now !== undefined) page.known = reply.now;
  if (reply.verdict) page.run.on_verdict(reply.verdict);
  showOutput(reply.output);
  if (reply.refused) note(reply.refused, true);
  if (reply.line) markLine(reply.line, reply.refused);
  const violated = !page.scene && held && page.run.verdict?.holds === false;
  if (page.state === "running" && (reply.refused || reply.ended || violated)) {
    enter("paused");
    if (violated) revealVerdict();
  }
  redraw();
  return reply;
}

// -- the code and the options ----------------------------------------------------------------------------------

const splitWords = (text) => text.split(" ").filter(Boolean);
const exerciseOption = () => (ladder.chosen ? ["--exercise", ladder.chosen.name] : []);
const options = () => [...readOptions(), ...exerciseOption()];
const opening = () => ({ code: editor.text, name: page.drafts.builtin?.name ?? OWN, options: options() });
const present = () => JSON.stringify(opening());
const isEdited = () => page.opened !== present();

/** Return the drafts of an exercise, or of the playground. An exercise without code of its own continues the one before it. */
function openDrafts(exercise) {
  if (!exercise) return new Drafts("", null, algorithms);
  const start = exercise.start || openDrafts(exercises[exercises.indexOf(exercise) - 1]).latest;
  return new Drafts(exercise.name, start, algorithms);
}

/** Show the code and the options of the chosen exercise, or of the playground. */
function chooseExercise() {
  stories.choose(null);
  placeCollections();
  byId("layout").classList.toggle("exercise", Boolean(ladder.chosen));
  page.drafts = openDrafts(ladder.chosen);
  showOptions();
  stop();
  showCode(true);
  showDraft();
}

function showOptions() {
  fillOptions(splitWords(page.drafts.options ?? ladder.chosen?.options ?? ""));
}

/** Let `change` select other code, and show that with its options. */
function switchDraft(change) {
  const before = page.drafts.options;
  change();
  note(null);
  if (page.drafts.options !== before) {
    showOptions();
    if (page.state === "empty") preview();
  }
  showDraft();
  followEdit();
}

/** Withdraw or mark whatever belongs to the earlier code or options. */
function followEdit() {
  if (page.state === "busy" && isEdited()) {
    stop();
    note("The simulator has stopped, because you have changed the code or the options.");
  }

  byId("shared").hidden = true;
  showNote();
  ladder.mark();
  nameRun();
  redraw();
}

function showDraft() {
  editor.text = page.drafts.text;
  if (page.drafts.builtin) editor.revealLastClass();
  listDrafts();
}

function listDrafts() {
  const { drafts } = page;
  const own = drafts.list().map((id) => make("option", drafts.titleOf(id), { value: id }));
  const builtin = algorithms.map(({ name, promise }) => make("option", name, { value: name, title: promise }));
  const groups = [make("optgroup", own, { label: "Your drafts" }), make("optgroup", builtin, { label: "Built in" })];
  setChildren(byId("algorithm"), groups.filter((group) => group.children.length));

  byId("algorithm").value = drafts.id;
  byId("delete").hidden = drafts.lastSaved === null;
  byId("unsaved").hidden = !hasUnsavedDrafts();
  byId("shared").hidden = true;
  nameRun();
}

function saveCode() {
  page.drafts.write(editor.text);
  listDrafts();
  followEdit();
}

function saveOptions() {
  // A story's options include its faults, which would be a surprise in the playground.
  if (!stories.story) page.drafts.options = readOptions().join(" ");
}

function deleteDraft() {
  if (!confirm(`Delete the draft "${page.drafts.titleOf(page.drafts.id)}"? This cannot be undone.`)) return;
  switchDraft(() => page.drafts.remove());
}

/** Offer a URL that carries the code and the options. It stays out of the address bar, where a reload would open it again. */
async function share() {
  const { code, ...rest } = opening();
  if (page.found) rest.options = page.found.includes("--exercise") ? page.found : [...page.found, ...exerciseOption()];
  const link = new URL(`#${await pack(page.drafts.builtin ? rest : { code, ...rest })}`, location.href).href;

  let status = "This link to the code and the options is on the clipboard:";
  try {
    await navigator.clipboard.writeText(link);
  } catch {
    status = "Copy this link to the code and the options:";
  }

  byId("shared").hidden = false;
  byId("shared-status").textContent = status;
  byId("link").value = link;
  byId("link").select();
}

/** Open the code and the options that the address carries, if any. */
async function takeLink() {
  if (location.hash.length < 2) return;
  const { name, code, options: words } = (await unpack(location.hash.slice(1)).catch(() => null)) ?? {};
  history.replaceState(null, "", location.pathname + location.search);

  const text = code ?? algorithms.find((each) => each.name === name)?.code;
  if (!Array.isArray(words) || typeof text !== "string") {
    note("The link contains no code that this page can read. Check that it was copied whole.", true, false);
    return;
  }

  ladder.choose(words.includes("--exercise") ? words[words.indexOf("--exercise") + 1] : "");
  chooseExercise();
  fillOptions(words);
  page.drafts.receive(text, readOptions().join(" "));
  showDraft();
  preview();
  ladder.mark();
  note("The code and the options are from a link. Your own are in the list above the editor.");
}

// -- stories ---------------------------------------------------------------------------------------------------

function beginStory() {
  ladder.choose("");
  chooseExercise();
  byId("playground").setAttribute("aria-pressed", false);
  showCode(false);
}

/** Run a story's algorithm to the end of a scene. Each scene starts a new run, so nothing that the user did can falsify its caption. */
async function playScene(scene, isAnimated) {
  examiner.stop();
  if (!page.scene) simulation.stop();
  placeCollections();
  page.drafts.show(scene.run.algorithm);
  showDraft();
  fillOptions(splitWords(scene.run.options));
  if (!page.ready) showIdleWorld();

  const plays = isAnimated && !matchMedia("(prefers-reduced-motion: reduce)").matches;
  if (!(await open(null, scene))) return;
  const reply = await ask({ do: "run", until: plays ? scene.from : scene.until });
  if (reply.stopped) return;

  page.shown = page.known;
  revealStory();
  if (plays) enter("running");
  else await pause();
}

/** Pause the run, and update its verdict, which may lag while time advances. */
async function pause() {
  enter("paused");
  await ask({ do: "check" });
}

/** Let the user take over the run of a story. */
function leaveScene() {
  page.scene = null;
  stories.interrupt();
}

// -- commands --------------------------------------------------------------------------------------------------

/** Open a simulation, with the user's options or those of a run that was found. Returns whether the algorithm and the options are right. */
async function open(found = null, scene = null) {
  if (!validateOptions()) return false;
  if (!scene) leaveScene();
  Object.assign(page, { run: new Run(), shown: 0, known: 0, opened: present(), result: null, scene });
  timeline.truncate(0);
  offer(found);
  byId("output").textContent = "";
  note(null);
  editor.mark(null);
  enter("busy");
  const reply = await ask({ do: "open", ...opening(), options: found ?? options() });
  if (reply.stopped) return false;
  if (reply.refused) {
    preview();
    showOutput(reply.output);
    conclude("The simulation cannot run.", null);
    return false;
  }
  world.show(page.run);
  offerRequests(reply.requests);
  if (!scene) enter("paused");
  return true;
}

function validateOptions() {
  if (!byId("settings").checkValidity()) showCode(true);
  return byId("settings").reportValidity();
}

/** Open a simulation if there is none, or if the text or an option has changed. Returns whether one is open. */
const ready = async () => (page.state === "paused" && page.opened === present()) || open();

async function play() {
  if (!page.ready || page.state === "busy" || timeline.isSeeking) return;
  if (page.state === "running") await pause();
  else if (await ready()) {
    if (page.known >= page.scene?.until) leaveScene();
    enter("running");
  }
}

async function step() {
  if (page.state === "running") enter("paused");
  if (!page.ready || page.state === "busy" || timeline.isSeeking || !(await ready())) return;
  if (page.known >= page.scene?.until) leaveScene();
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
  if (words !== page.found) byId("shared").hidden = true;
  page.found = words;
  byId("found").hidden = !words;
  byId("settings").hidden = Boolean(words);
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

function revealStage() {
  const { top, bottom } = byId("world").getBoundingClientRect();
  if (top < 0 || (top + bottom) / 2 > innerHeight) byId("stage").scrollIntoView();
}

/** Put the logs of a story right below the world if they cannot be beside it, because the captions speak of them. */
function placeCollections() {
  const anchor = stories.story && narrowWindow.matches ? byId("world").parentElement : byId("request");
  if (anchor.nextElementSibling !== byId("collections")) anchor.after(byId("collections"));
}

/** Scroll to the caption unless it is in the window together with the world and the logs. On a phone, the header has to give way. */
function revealStory() {
  showAll();
  const measure = (id) => byId(id).getBoundingClientRect();
  if (narrowWindow.matches) world.fit(innerHeight - (measure("world").top - measure("story").top) - measure("collections").height);

  const { bottom } = measure(narrowWindow.matches ? "collections" : "world");
  if (measure("story").top < 0 || bottom > innerHeight) byId("story").scrollIntoView();
}

/** Scroll to the verdict, and fit the world below it into the window. */
function revealVerdict() {
  showAll();
  const stage = byId("stage");
  const above = byId("world").getBoundingClientRect().top - stage.getBoundingClientRect().top;
  world.fit(innerHeight - above - LEGEND_HEIGHT);
  redraw();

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
  if (!validateOptions()) return undefined;
  preview();
  note(null);
  editor.mark(null);
  conclude("Looking for a violation …", null, "busy");
  const subject = opening();
  page.opened = present();
  const began = performance.now();
  let reply = await examine(subject);
  if (reply.stopped) return undefined;
  const { findings = [], summary = "" } = reply;
  const { grade, run, mistake } = findings.at(-1) ?? {};
  ladder.judge(grade === "RIGHT" ? subject.code : null);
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
  leaveScene();
  Object.assign(page, { shown: 0, known: 0, result: null });
  redraw();
  timeline.truncate(0);
  offer(null);
  byId("covered").hidden = true;
  byId("output").textContent = "";
  showIdleWorld();
}

/** Show the nodes and the clients that the options name, without a run. */
function showIdleWorld() {
  const names = (letter, id) => Array.from({ length: Math.min(10, Math.max(1, byId(id).value)) }, (_, index) => `${letter}${index + 1}`);
  page.run = Run.of([{ e: "run", seed: null, nodes: names("n", "set-nodes"), clients: names("c", "set-clients") }]);
  world.show(page.run);
}

async function meddle(command) {
  if (!isOpen() || timeline.isSeeking) return;
  leaveScene();
  note(null);

  const reply = await ask(command);
  if (reply.events) timeline.truncate(page.known);
}

/** Take the run to another step. The old drawing stays until Python has repeated the run up to there. */
async function seek(until) {
  leaveScene();
  enter("paused");
  byId("stage").setAttribute("aria-busy", true);

  const { run } = page;
  const reply = await simulation.ask({ do: "rewind", until });
  byId("stage").removeAttribute("aria-busy");
  if (run !== page.run || reply.stopped) return;

  if (reply.refused) {
    stop();
    take(reply);
    return;
  }

  page.run = new Run();
  byId("output").textContent = "";
  note(null);
  editor.mark(null);
  take(reply);
  world.show(page.run);

  if (reply.diverged) note("This run differs from the one that you rewound. Take time and random numbers only from `self.now()` and `self.rng`.", true);
}

/** Offer these kinds of requests, and the nodes to send them to. */
function offerRequests(kinds) {
  const nodes = page.run.header.nodes.filter((node) => page.run.isPeer(node));
  setChildren(byId("request-kind"), kinds.map((kind) => make("option", kind)));
  setChildren(byId("request-node"), nodes.map((node) => make("option", node)));
  byId("request").hidden = !kinds.length;
}

/** Make the replay, and do something with its address. */
async function replay(act) {
  const { verdict } = await ask({ do: "check" });
  if (!verdict) return;

  // The worker supplies only data. HTML from there would let an algorithm run scripts outside its sandbox.
  const [header, ...events] = page.run.trace;
  const trace = [{ ...header, live: true }, ...events, { t: page.known, e: "verdict", ...verdict }];
  const text = replayTemplate.join(JSON.stringify(trace).replaceAll("<", "\\u003c"));

  const { theme } = document.documentElement.dataset;
  const themed = ["light", "dark"].includes(theme) ? text.replace("<html ", `<html data-theme="${theme}" `) : text;

  // The address is never revoked, because the replay's tab may be reloaded at any time.
  act(URL.createObjectURL(new Blob([themed], { type: "text/html" })));
}

// -- what is shown ---------------------------------------------------------------------------------------------

function enter(state) {
  page.state = state;
  page.stamp = performance.now();
  redraw();
  nameRun();
  for (const id of ["run", "step", "find"]) byId(id).disabled = !page.ready || state === "busy";
  for (const id of ["replay", "download", "cut", "heal", "shorten", "timeline", "request"]) byId(id).disabled = !isOpen();
  byId("stop").disabled = state === "empty";
}

/** Name the button after what it does: a changed text or setting starts anew. */
function nameRun() {
  const same = page.state === "paused" && page.opened === present();
  const action = page.state === "running" ? "pause" : same ? "resume" : "run";
  byId("run").dataset.action = action;
  byId("run").textContent = { pause: "Pause", resume: "Resume", run: "Run" }[action];
}

function note(text, wrong = false, isAboutRun = wrong) {
  page.note = { text, wrong, isAboutRun };
  showNote();
}

function showNote() {
  const { text, wrong, isAboutRun } = page.note;
  const isOutdated = isAboutRun && isEdited();
  byId("note").hidden = !text;
  byId("note").replaceChildren(isOutdated ? OUTDATED : "", prose("span", text ?? ""));
  byId("note").classList.toggle("wrong", wrong && !isOutdated);
}

/** Add printed lines, and scroll to them unless the user is reading earlier ones. */
function showOutput(text) {
  if (!text) return;

  const output = byId("output");
  const isAtEnd = output.scrollHeight - output.scrollTop - output.clientHeight < 5;
  output.textContent = (output.textContent + text).split("\n").slice(-MAX_OUTPUT_LINES - 1).join("\n");
  if (isAtEnd) output.scrollTop = output.scrollHeight;
}

function showVerdict() {
  const verdict = page.run.verdict ?? page.result;
  let kind = verdict?.holds === true ? "holds" : verdict?.holds === false ? "violated" : "open";
  let mark = { holds: "✓ ", violated: "✗ ", open: "" }[kind];

  // The sentence stays, because a student needs it to fix the code.
  if (verdict && isEdited()) [kind, mark] = ["open", OUTDATED];
  if (!byId("covered").hidden) byId("covered-title").textContent = `What was tried${isEdited() ? " before your change" : ""}`;

  const text = mark + (verdict?.sentence ?? "Nothing has run yet.");
  if (byId("verdict").textContent === text) return;
  byId("verdict").textContent = text;
  byId("verdict").className = `verdict ${kind}`;
  byId("shorten").hidden = kind !== "violated" || Boolean(page.scene) || (page.found ?? options()).includes("--script");
  byId("contradictions").replaceChildren(...Array.from(page.run.violating(), (id) => make("li", describeOperation(page.run.operations.get(id)))));
}

function actions(node) {
  const state = stateOf(node);
  if (state === "crashed") return [["Restart", () => meddle({ do: "restart", node })]];
  if (state === "paused") return [["Resume", () => meddle({ do: "resume", node })], ["Crash", () => crash(node)]];
  return [["Pause", () => meddle({ do: "pause", node })], ["Crash", () => crash(node)]];
}

function makeNodeControls(node) {
  const buttons = actions(node).map(([text, act]) => {
    const button = make("button", text, { type: "button", class: "small", "aria-label": `${text} ${node}` });
    button.disabled = !isOpen();
    button.addEventListener("click", async () => {
      await act();

      // The node's new state brings other buttons, so the keyboard would lose its place.
      showAll();
      if (document.activeElement === document.body) byId("nodes").rows[page.run.header.nodes.indexOf(node)]?.querySelector("button").focus();
    });
    return button;
  });
  return { checkbox: make("input", "", { type: "checkbox", "aria-label": `Select ${node}`, value: node }), buttons };
}

/** Show or hide the editor. Without it, the table of nodes moves beside the world. */
function showCode(isShown) {
  if (byId("code-card").hidden !== isShown) return;
  byId("code-card").hidden = !isShown;
  byId("layout").classList.toggle("without-code", !isShown);
  byId("toggle-code").textContent = isShown ? "Hide the code" : "Show the code";
  editor.refresh();
  resize();
}

function resize() {
  placeCollections();
  if (world.run) world.layout();
  redraw();
}

function switchTheme() {
  const root = document.documentElement;
  const isDark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  root.dataset.theme = isDark ? "light" : "dark";
  save("theme", root.dataset.theme);
}

function showLegend() {
  const { run } = page;
  const sides = (run.groups(page.shown) ?? []).map((group, index) => (
    make("span", `${run.side(group[0], page.shown).name}: ${group.join(" ")}`, { class: `badge group${index % 4}` })
  ));
  const responses = run.types.length ? [make("li", "↩ response"), make("li", "✕ error")] : [];
  setChildren(byId("types"), [...makeTypeLegend(run), ...responses, ...(sides.length ? [make("li", ["Partition", ...sides])] : [])]);
}

function showAll() {
  if (page.state === "paused") page.shown = page.known;
  showVerdict();
  showLegend();
  nodesView.draw(page.run, page.shown);
  eventList.draw(page.run, page.shown);
  byId("pace").textContent = `${Math.round(speed() * 10) / 10} steps/s`;
}

/** Bring the page up to date in the next frame. Only a running simulation requests further frames. */
function redraw() {
  page.changed = true;
  page.frame ||= requestAnimationFrame(frame);
}

/** Let the shown time follow the clock up to the known time, and ask for more before it gets there. */
function frame(stamp) {
  page.frame = page.state === "running" ? requestAnimationFrame(frame) : 0;

  // The last scene stays on the screen while the run of the next one catches up with it. Before the first scene, the idle world does.
  if (page.scene && page.state === "busy") {
    world.draw(world.time);
    return;
  }

  const passed = Math.min(Math.max(0, stamp - page.stamp), 250) / 1000;
  page.stamp = stamp;
  if (page.state === "paused") page.shown = page.known;
  if (page.state === "running") {
    page.shown = Math.min(page.known, page.shown + passed * speed());
    const end = page.scene?.until ?? Infinity;
    if (page.shown >= end) pause();
    else if (page.known < end && page.known - page.shown < AHEAD_SECONDS * speed() && !page.asking) {
      page.asking = true;
      ask({ do: "run", until: Math.min(end, page.known + AHEAD_SECONDS * speed()) }).then(() => { page.asking = false; });
    }
  }

  if (!page.changed && page.state !== "running") return;
  if (page.changed) showAll();
  page.changed = false;
  byId("time").textContent = `step ${showTime(Math.floor(page.shown + 1e-9))}`;
  timeline.show(page.shown);
  if (world.run === page.run) world.draw(page.shown);
}

// -- the start -------------------------------------------------------------------------------------------------

function onKey(event) {
  if (event.ctrlKey || event.altKey || event.metaKey || event.target.closest("input, select, textarea, button, summary, pre, code, .scroll, .wide, #code")) return;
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
    fillOptions(page.found);
    saveOptions();
    page.opened = JSON.stringify({ ...JSON.parse(page.opened), options: options() });
    offer(null);
    nameRun();
  });
  press("discard", stop);
  press("save", () => make("a", "", { href: `data:text/x-python,${encodeURIComponent(editor.text)}`, download: `${ladder.chosen?.name ?? "mine"}.py` }).click());
  press("share", share);
  press("replay", () => replay((address) => window.open(address)));
  press("download", () => replay((address) => make("a", "", { href: address, download: `replay-seed-${page.run.header.seed}.html` }).click()));
  press("send", () => meddle({ do: "request", kind: byId("request-kind").value, node: byId("request-node").value }));
  press("cut", cutTicked);
  press("heal", () => meddle({ do: "heal" }));
  press("delete", deleteDraft);
  press("theme", switchTheme);
  press("toggle-code", () => showCode(byId("code-card").hidden));

  // On a narrow screen, these buttons stay in view while their results may not be.
  for (const id of ["run", "step", "find"]) press(id, revealStage);

  byId("algorithm").addEventListener("change", () => switchDraft(() => page.drafts.select(byId("algorithm").value)));
  byId("settings").addEventListener("input", () => {
    saveOptions();
    if (page.state === "empty") preview();
    followEdit();
  });
  byId("settings").addEventListener("submit", (event) => event.preventDefault());
  byId("speed").addEventListener("input", redraw);

  enableTips((target) => world.tell(target));
  document.addEventListener("keydown", onKey);
  addEventListener("resize", resize);
  addEventListener("hashchange", takeLink);
  addEventListener("beforeunload", (event) => { if (hasUnsavedDrafts()) event.preventDefault(); });
}

if (load("theme")) document.documentElement.dataset.theme = load("theme");
listen();
chooseExercise();
await takeLink();
