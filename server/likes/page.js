// The page of `likes`: the counter of one topic, and the most liked topics. The URL's fragment names the topic.

import { coalesce, countOf, formatNumber, isolate, notify } from "/page.js";
import { fitsInPath, pathOf } from "/page/api.js";
import { byId, element, render } from "/page/dom.js";
import { read, update, watchReplicas } from "/page/replicas.js";

const SUGGESTED_TOPICS = ["cats", "dogs", "AC/DC", "New York", "Star Wars"];
const LISTED_TOPICS = 10;
const MANY_LIKES = 20;

/** The likes of each topic, as last read. */
let counts = new Map();

/** Counts the user's changes. A read that began before the latest one would show an older state. */
let revision = 0;

function getTopic() {
  let topic = location.hash.slice(1);
  try {
    topic = decodeURIComponent(topic);
  } catch {
    // Somebody has typed a fragment such as #100%, which means what it says.
  }
  return fitsInPath(topic) ? topic : SUGGESTED_TOPICS[0];
}

const reload = coalesce(async () => {
  const startedAt = revision;
  const chosen = getTopic();

  const list = await read("List the topics", "/likes");
  if (!list.ok) return;
  const loaded = new Map(list.message.topics.map(({ topic, likes }) => [topic, likes]));

  // The service lists only the most liked topics. Unless those are all, a missing topic may still have likes.
  if (loaded.size === list.message.count) {
    for (const topic of [chosen, ...SUGGESTED_TOPICS]) loaded.set(topic, loaded.get(topic) ?? 0);
  } else if (!loaded.has(chosen)) {
    const { ok, message } = await read(`Count the likes of ${isolate(chosen)}`, pathOf("likes", chosen));
    if (ok) loaded.set(chosen, message.likes);
  }

  if (revision !== startedAt) return;
  counts = loaded;
  showTopics();
});

/** Add a like with POST, or take one back with DELETE. Return whether the service has acknowledged it. */
async function change(method, topic) {
  const description = method === "POST" ? `Like ${isolate(topic)}` : `Take back a like of ${isolate(topic)}`;
  const { ok, message } = await update(description, method, pathOf("likes", topic));

  if (ok) {
    revision++;
    counts.set(topic, message.likes);
    showTopics();
    reload();
  }
  return ok;
}

async function likeManyTimes() {
  const topic = getTopic();
  byId("many").setAttribute("aria-disabled", true);

  for (let sent = 0; sent < MANY_LIKES; sent++) {
    if (!(await change("POST", topic))) break;
  }
  byId("many").removeAttribute("aria-disabled");
}

function topicRow(topic, likes, mostLikes) {
  const link = element(
    "a",
    { href: `#${encodeURIComponent(topic)}`, "aria-current": topic === getTopic() },
    element("span", {}, topic),
    element("span", { class: "bar", style: `--fill: ${(100 * likes) / (mostLikes || 1)}%` }),
    element("b", {}, formatNumber(likes)),
  );
  return element("li", { "data-key": topic }, link);
}

function showTopics() {
  const count = counts.get(getTopic());
  render(byId("topic"), getTopic());
  render(byId("count"), count === undefined ? "–" : formatNumber(count));
  byId("unlike").setAttribute("aria-disabled", !count);

  const ranking = [...counts].filter(([topic]) => fitsInPath(topic)).sort(([a, likesOfA], [b, likesOfB]) => likesOfB - likesOfA || a.localeCompare(b));
  render(byId("topics"), ranking.slice(0, LISTED_TOPICS).map(([topic, likes]) => topicRow(topic, likes, ranking[0][1])));
}

byId("like").onclick = () => change("POST", getTopic());
byId("unlike").onclick = () => change("DELETE", getTopic());
byId("many").onclick = likeManyTimes;

byId("choose").onsubmit = (event) => {
  event.preventDefault();
  const topic = byId("name").value.trim();
  if (!fitsInPath(topic)) return notify("bad", "A topic needs more than spaces or dots. Choose another.");

  location.hash = encodeURIComponent(topic);
  event.target.reset();
};

addEventListener("hashchange", () => {
  revision++;
  showTopics();
  byId("topic").scrollIntoView({ block: "nearest" });
  reload();
});

showTopics();
watchReplicas(reload, () => ({
  query: { topic: getTopic() },
  caption: `Likes of ${isolate(getTopic())}`,
  formatValue: (likes) => countOf(likes, "like"),
  formatUpdate: ({ topic, change }) => `${change > 0 ? "+1" : "−1"} for ${isolate(topic)}`,
}));
