// The page of `ratings`: a list of films to search and to rate.

import { badge, coalesce, countOf, formatNumber, isolate, notify } from "/page.js";
import { fitsInPath, pathOf } from "/page/api.js";
import { button, byId, element, render } from "/page/dom.js";
import { read, update, watchReplicas } from "/page/replicas.js";
import { load, save } from "/page/storage.js";
import { getVisitorName } from "/page/visitor.js";

const PAGE_SIZE = 20;
const MAX_FILMS = 500;

// The load balancer hashes on the path, so further attempts would only reach the same two replicas again.
const UPDATE_ATTEMPTS = 2;

let limit = PAGE_SIZE;
let showsOwn = false;
let films = [];
let total = 0;

/** The film whose rating the replicas show: the one that the user has last changed, or else the first. */
let watched = load("ratings-movie") ? { movie: load("ratings-movie"), title: load("ratings-title") } : undefined;

/** Counts the user's changes. A read that began before the latest one would show an older state. */
let revision = 0;

/** The latest update of each film that is still under way. */
const saving = new Map();

const getUser = () => byId("user").value.trim();
const isNumbered = ({ movie, title }) => title === null && /^\d+$/.test(movie);
const getTitle = (film) => film.title ?? film.movie;

const reload = coalesce(async () => {
  const startedAt = revision;
  const search = byId("search").value.trim();
  const query = new URLSearchParams({ search, limit, user: getUser(), rated_by: showsOwn ? getUser() : "" });

  const { ok, code, replica, message } = await read("List the films", `/movies?${query}`);
  byId("films").classList.toggle("stale", !ok);
  if (code === "replica_behind") byId("films").dataset.empty = `Heal ${replica} to see the films.`;
  if (!ok || revision !== startedAt) return;
  films = message.movies;
  total = message.count;
  byId("generated").hidden = !message.generated;
  watched ??= films[0];
  byId("films").dataset.empty = search ? "You have rated no film with this title." : "You have not rated a film yet.";

  // To the service, an empty `rated_by` means anybody.
  if (showsOwn && !getUser()) {
    [films, total] = [[], 0];
    byId("films").dataset.empty = "Enter your name to see your ratings.";
  }

  // A film exists once somebody has rated it, so an unknown title is offered with its stars. Words of a known title,
  // such as "matrix", most likely mean that film.
  if (search && !showsOwn && films.every(({ match }) => match === "part")) {
    films.push({ movie: search, title: search, average: null, count: 0, rating: null, isNew: true });
  }
  showFilms();
});

/** Set the user's rating of a film, or remove it if `rating` is null. */
async function rate(film, rating) {
  const user = getUser();
  if (!user) {
    byId("user").focus();
    return notify("bad", "Enter your name before you rate a film.");
  }
  if (!fitsInPath(user) || !fitsInPath(film.movie)) return notify("bad", "A browser cannot send the names . and .. to the service. Choose another.");

  watched = film;
  save("ratings-movie", film.movie);
  save("ratings-title", getTitle(film));

  const path = pathOf("ratings", user, film.movie);
  function send() {
    if (rating === null) return update(`Remove your rating of ${isolate(getTitle(film))}`, "DELETE", path, { attempts: UPDATE_ATTEMPTS });
    return update(`Give ${isolate(getTitle(film))} ${countOf(rating, "star")}`, "PUT", path, { body: { rating }, attempts: UPDATE_ATTEMPTS });
  }

  // The updates of one film go out in turn, so that the last click wins.
  const sent = Promise.resolve(saving.get(film.movie)).then(send);
  saving.set(film.movie, sent);
  showFilms();

  const { ok } = await sent;
  if (saving.get(film.movie) === sent) saving.delete(film.movie);

  // The list may come from a replica that is cut off, so the stars do not wait for it.
  const shown = films.find(({ movie }) => movie === film.movie);
  if (ok && shown && user === getUser()) shown.rating = rating;
  showFilms();

  revision++;
  reload();
}

function starButtons(film) {
  const { rating } = film;
  const hasHalf = rating % 1 !== 0;

  const stars = [1, 2, 3, 4, 5].map((number) => {
    const fill = Math.min(Math.max(rating - number + 1, 0), 1);
    return button("", () => rate(film, number), {
      class: "star",
      style: `--fill: ${100 * fill}%`,
      "aria-label": countOf(number, "star"),
      "aria-pressed": String(Math.ceil(rating) === number),
    });
  });

  const smallButton = (text, label, newRating) =>
    button(text, () => rate(film, newRating), { class: "plain", disabled: rating === null, title: label, "aria-label": label });

  return element(
    "div",
    { class: "rating", role: "group", "aria-label": `Your rating of ${getTitle(film)}: ${rating ?? "none"}`, "aria-busy": saving.has(film.movie) },
    element("span", { class: "stars" }, stars),
    hasHalf ? smallButton("+½", "Half a star more, +½", rating + 0.5) : smallButton("−½", "Half a star less, −½", rating - 0.5),
    smallButton("×", "Remove your rating", null),
  );
}

function filmRow(film) {
  let average = element("small", {}, "No ratings yet");
  if (film.isNew) average = badge("neutral", "Rate to add");
  if (film.count) average = [element("b", {}, film.average.toFixed(1)), " ", element("small", {}, `(${countOf(film.count, "rating")})`)];

  return element(
    "li",
    { class: "film", "data-key": film.movie, "data-rating": film.rating ?? "" },
    element("h3", {}, getTitle(film)),
    element("span", { class: "average" }, average),
    starButtons(film),
  );
}

function showFilms() {
  render(byId("films"), films.map(filmRow));
  render(byId("total"), total > limit ? `${limit} of ${formatNumber(total)}` : formatNumber(total));

  const hint = (text) => element("small", {}, text);
  render(
    byId("more"),
    total > limit && (limit < MAX_FILMS ? button("Show more", () => changeList(limit + PAGE_SIZE)) : hint("Search to find the other films.")),
    !showsOwn && films[0]?.match === "words" && hint("To add another film, type its whole title and its year."),
    films.length > 1 && films.every(isNumbered) && hint("These films have only numbers. Set MOVIES_FILE to see their titles."),
  );
}

function changeList(newLimit = PAGE_SIZE) {
  limit = Math.min(newLimit, MAX_FILMS);
  revision++;
  reload();
}

function chooseFilter(isOwn) {
  showsOwn = isOwn;
  byId("show-all").setAttribute("aria-pressed", !isOwn);
  byId("show-own").setAttribute("aria-pressed", isOwn);
  changeList();
}

byId("show-all").onclick = () => chooseFilter(false);
byId("show-own").onclick = () => chooseFilter(true);
byId("search").oninput = () => changeList();

byId("user").value = load("ratings-user") || getVisitorName();
byId("user").oninput = () => {
  save("ratings-user", getUser());

  // If the read is refused, the previous user's stars must not pass for this one's.
  for (const film of films) film.rating = null;
  showFilms();
  changeList();
};

watchReplicas(reload, () => ({
  query: { user: getUser(), movie: watched?.movie ?? "" },
  caption: watched ? `Your rating of ${isolate(getTitle(watched))}` : "Your rating",
  formatValue: (rating) => (rating === null ? "not rated" : countOf(rating, "star")),
  formatUpdate: ({ user, rating, ...film }) =>
    rating === null ? `${isolate(user)} removes the rating of ${isolate(getTitle(film))}` : `${isolate(user)} gives ${isolate(getTitle(film))} ${countOf(rating, "star")}`,
}));
