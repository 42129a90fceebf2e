// The page of `bookings`: offers, a customer's bookings, the caches and the database, and a race for the last seats.

import { badge, coalesce, countOf, formatNumber, isolate, listResponse, notify, notifyOfFailure, poll, replicaName, showSource } from "/page.js";
import { pathOf, randomId, request } from "/page/api.js";
import { collectReports, expectNode } from "/page/cache_reports.js";
import { cacheView } from "/page/caches.js";
import { button, byId, element, render } from "/page/dom.js";
import { load, save } from "/page/storage.js";
import { getVisitorName } from "/page/visitor.js";

const POLL_INTERVAL_MS = 2000;

/** The other nodes notice a write with their next check of the versions, which they make four times a second. */
const INVALIDATION_MS = 500;

const PAGE_SIZE = 200;
const MAX_PAGES = 5;
const MAX_DRAWN_SEATS = 40;
const RACERS = 20;

const SAMPLE_OFFERS = {
  "sample-1": { title: "Frankfurt to San Francisco", capacity: 5, price: 649.5 },
  "sample-2": { title: "Lisbon to Nairobi", capacity: 12, price: 480 },
  "sample-3": { title: "Tokyo to Sydney", capacity: 18, price: 1120 },
};
const STATE_LEVELS = { held: "warn", confirmed: "good", cancelled: "neutral", expired: "neutral" };

const money = new Intl.NumberFormat("en", { style: "currency", currency: "USD" });

let offers = { rows: [], isComplete: false };
let bookings = { rows: [], isComplete: true };

/** The response that each customer of the latest race has got, or null while it is under way. */
let racers = [];

/** The id of the offer of the latest race. The user may have selected another since. */
let racedOffer;

/** The ids of the bookings that the winners of the races hold. */
const racerHolds = new Set(load("bookings-racers")?.match(/\S+/g));
const saveRacerHolds = () => save("bookings-racers", [...racerHolds].join(" "));

/** The id of the booking that the user has last acted on. */
let watchedId;

/** The keys of the actions that are under way. Their buttons are disabled. */
const running = new Set();

/** How far the service's clock is ahead of the browser's, in milliseconds. */
let clockOffset = 0;

const getTitle = (id) => offers.rows.find((offer) => offer.id === id)?.title ?? id;

// Requests

function noteNode({ replica }) {
  if (replica) expectNode(replica);
}

/** The service calls an offer by its id, which the page shows nowhere. */
function withTitle(response, offer) {
  return offer && response.status === 409 ? { ...response, reason: `${isolate(getTitle(offer))} is sold out` } : response;
}

/** Send a request that the user has asked for, and show what has become of it. */
async function send(description, method, path, body) {
  function onResponse(response) {
    noteNode(response);
    listResponse(description, withTitle(response, body?.offer));
  }

  const response = await request(method, path, { body, onResponse });
  if (!response.ok) notifyOfFailure(withTitle(response, body?.offer));
  return response;
}

/** Read the pages of the collection `name`. Return the last response, with the `rows` of all. */
async function readList(name, filter = {}) {
  const rows = [];
  let response;

  for (let page = 0; page < MAX_PAGES; page++) {
    const query = new URLSearchParams({ ...filter, limit: PAGE_SIZE, after: response?.message.next ?? "" });
    response = await request("GET", `/${name}?${query}`, { onResponse: noteNode });
    if (!response.ok) return response;

    rows.push(...response.message[name]);
    if (!response.message.next) break;
  }
  return { ...response, rows, isComplete: !response.message.next };
}

const reload = coalesce(async () => {
  const customer = byId("email").value;
  const noBookings = { ok: true, rows: [], isComplete: true };
  const lists = await Promise.all([readList("offers"), customer ? readList("bookings", { customer }) : noBookings]);

  const failure = lists.find(({ ok }) => !ok);
  showSource(failure ?? lists[0]);
  if (failure) return false;
  [offers, bookings] = lists;

  // The Date header has only whole seconds, so to follow small differences would make the countdown jump.
  const offset = offers.date - Date.now();
  if (Math.abs(offset - clockOffset) > 5000) clockOffset = offset;

  showPage();
  refreshCaches();
  return true;
});

/** Draw the booking that the user has last acted on, or else the newest. The list of bookings comes from the database. */
const refreshCaches = coalesce(async () => {
  const booking = bookings.rows.find(({ id }) => id === watchedId) ?? bookings.rows.at(-1);
  const reports = await collectReports(booking?.id ?? "");

  render(byId("caches"), cacheView(reports, booking && { ...booking, title: getTitle(booking.offer) }));
});

// Actions

/** Run an action and show its result, unless one with the same key is under way. */
async function runOnce(key, action) {
  if (running.has(key)) return;
  running.add(key);
  showPage();

  try {
    await action();
    await reload();
  } finally {
    running.delete(key);
    showPage();
  }
}

function actionButton(text, key, action, { disabled = false, ...attributes } = {}) {
  return button(text, () => runOnce(key, action), { disabled: disabled || running.has(key), ...attributes });
}

const putOffer = (id, offer) => send(`Add ${isolate(offer.title)}`, "PUT", pathOf("offers", id), offer);

async function addSampleOffers() {
  for (const [id, offer] of Object.entries(SAMPLE_OFFERS)) await putOffer(id, offer);
}

async function addOffer() {
  // Offers are listed by id, so an id with the time puts a new one beside the form.
  const id = `web-${Date.now()}-${randomId().slice(0, 4)}`;
  const offer = { title: byId("title").value, capacity: byId("capacity").valueAsNumber, price: byId("price").valueAsNumber };

  const { ok } = await putOffer(id, offer);
  if (ok) byId("title").value = "";
}

async function holdSeat({ id, title }) {
  if (!byId("customer").reportValidity()) return;

  const customer = { name: byId("name").value, email: byId("email").value };
  const { ok, message } = await send(`Hold a seat: ${isolate(title)}`, "POST", "/bookings", { offer: id, seats: 1, customer });
  if (!ok) return;

  watchedId = message.id;
  notify("good", "The seat is held for you. Confirm it under Your bookings.");
}

async function lookUp({ id, offer }) {
  watchedId = id;
  await send(`Look up: ${isolate(getTitle(offer))}`, "GET", pathOf("bookings", id));
  await refreshCaches();
}

async function changeBooking({ id, offer }, verb, method, path) {
  watchedId = id;
  await send(`${verb}: ${isolate(getTitle(offer))}`, method, path);
  setTimeout(refreshCaches, INVALIDATION_MS);
}

async function race() {
  const offer = byId("race-offer").value;
  racedOffer = offer;
  racers = Array(RACERS).fill(null);
  showRace();

  async function book(index) {
    const customer = { name: `Customer ${index + 1}`, email: `customer-${index + 1}@example.org` };
    const response = await request("POST", `/race/${index + 1}/bookings`, { body: { offer, seats: 1, customer }, onResponse: noteNode });

    if (response.ok) racerHolds.add(response.message.id);
    saveRacerHolds();

    racers[index] = withTitle(response, offer);
    showRace();
  }
  await Promise.all([...racers.keys()].map(book));
}

async function freeRacerSeats() {
  for (const id of racerHolds) {
    const response = await request("DELETE", pathOf("bookings", id), { onResponse: noteNode });
    if (response.isTemporary) return notifyOfFailure(response);
    racerHolds.delete(id);
    saveRacerHolds();
  }
  racers = [];
}

// Offers and bookings

function drawSeats({ id, capacity, left }) {
  const countOwn = (state) => bookings.rows.filter((row) => row.offer === id && row.state === state).reduce((sum, row) => sum + row.seats, 0);
  const confirmed = countOwn("confirmed");
  const own = confirmed + countOwn("held");

  function drawSeat(_, index) {
    if (index >= capacity - left) return element("i", { title: "Free" });
    if (index < confirmed) return element("i", { "data-level": "good", title: "Yours" });
    if (index < own) return element("i", { "data-level": "warn", title: "Held for you" });
    return element("i", { "data-level": "neutral", title: "Taken" });
  }

  const bar = element("span", { class: "bar", style: `--fill: ${100 - (100 * left) / capacity}%` });
  const text = `${formatNumber(left)} of ${formatNumber(capacity)} free${own ? `, ${formatNumber(own)} yours` : ""}`;
  return element("div", { class: "seats" }, capacity > MAX_DRAWN_SEATS ? bar : Array.from({ length: capacity }, drawSeat), element("small", {}, text));
}

function offerRow(offer) {
  return element(
    "li",
    { class: "offer", "data-key": offer.id },
    element("div", {}, element("h3", {}, offer.title), drawSeats(offer)),
    element("b", { class: "price" }, money.format(offer.price)),
    actionButton(offer.left ? "Hold a seat" : "Sold out", `hold ${offer.id}`, () => holdSeat(offer), { class: "primary", disabled: !offer.left }),
  );
}

function formatTimeLeft(deadline) {
  const seconds = Math.max(0, Math.floor((Date.parse(deadline) - Date.now() - clockOffset) / 1000));
  return `${Math.floor(seconds / 60)}:${String(seconds % 60).padStart(2, "0")}`;
}

function bookingRow(booking) {
  const { id, state } = booking;
  const title = getTitle(booking.offer);
  const confirm = () => changeBooking(booking, "Confirm", "POST", pathOf("bookings", id, "confirm"));
  const cancel = () => changeBooking(booking, "Cancel", "DELETE", pathOf("bookings", id));

  // Every state has all three buttons, so that Cancel never moves to where Confirm was.
  const buttons = [
    actionButton("Confirm", id, confirm, { class: "primary", disabled: state !== "held" }),
    actionButton("Cancel", id, cancel, { disabled: state !== "held" && state !== "confirmed" }),
    button("Look up", () => lookUp(booking)),
  ];
  return element(
    "li",
    { class: "booking", "data-key": id, "data-state": state },
    element("div", {}, element("h3", {}, title), element("small", {}, `${countOf(booking.seats, "seat")}, ${money.format(booking.price)}`)),
    badge(STATE_LEVELS[state], state === "held" ? `held for ${formatTimeLeft(booking.expires_at)}` : state),
    element("div", { class: "row compact" }, buttons),
  );
}

function noteOmittedRows({ rows, isComplete }) {
  return rows.length > 0 && !isComplete && element("li", { class: "empty" }, `This page shows only the first ${formatNumber(rows.length)}.`);
}

function showOffers() {
  if (offers.isComplete && !offers.rows.length) {
    const add = actionButton("Add three sample flights", "samples", addSampleOffers, { class: "primary" });
    render(byId("offers"), element("li", { class: "empty" }, element("p", {}, "Nothing is on offer yet."), add));
  } else {
    render(byId("offers"), offers.rows.map(offerRow), noteOmittedRows(offers));
  }
}

function showBookings() {
  render(byId("bookings"), noteOmittedRows(bookings), bookings.rows.map(bookingRow).reverse());
}

// The race

function racerCell(_, index) {
  const response = racers[index];
  if (!response) return element("li", {}, `Customer ${index + 1}`);

  const [level, text] = { 201: ["good", "got a seat"], 409: ["neutral", "sold out"] }[response.status] ?? ["bad", "failed"];
  return element("li", { "data-level": level, title: response.reason }, element("b", {}, text), response.replica && replicaName(response.replica));
}

function describeRace() {
  if (!racers.length || racers.includes(null)) return "Each customer asks for one seat. The nodes share one database, which sells no seat twice.";

  const count = (status) => racers.filter((response) => response.status === status).length;
  const failures = RACERS - count(201) - count(409);
  const names = new Set(racers.map(({ replica }) => replica).filter(Boolean));

  const outcome = `${countOf(count(201), "customer")} got a seat on ${isolate(getTitle(racedOffer))}, and ${count(409)} found it sold out. ${countOf(names.size, "node")} responded.`;
  return failures ? `${outcome} ${countOf(failures, "request")} failed.` : outcome;
}

function showRace() {
  const options = offers.rows.map(({ id, title }) => element("option", { value: id, "data-key": id }, title));
  render(byId("race-offer"), options.length ? options : element("option", {}, "Add an offer first"));

  render(
    byId("race-actions"),
    actionButton(`Race ${RACERS} customers`, "race", race, { class: "primary", disabled: !options.length }),
    actionButton("Undo", "race", freeRacerSeats, { disabled: !racerHolds.size, title: "Cancel the winners' holds" }),
  );
  render(byId("racers"), Array.from({ length: RACERS }, racerCell));
  render(byId("race-result"), describeRace());
}

function showPage() {
  showOffers();
  showBookings();
  showRace();
}

byId("offer").onsubmit = (event) => {
  event.preventDefault();
  runOnce("offer", addOffer);
};

const visitor = getVisitorName();
const defaultCustomer = { name: visitor, email: `${visitor.toLowerCase()}@example.org` };

for (const field of byId("customer").elements) {
  field.value = load(`bookings-${field.id}`) || defaultCustomer[field.id];
  field.oninput = () => save(`bookings-${field.id}`, field.value);
}
byId("email").onchange = reload;

showPage();
render(byId("caches"), cacheView([], undefined));
setInterval(showBookings, 1000);
poll(reload, POLL_INTERVAL_MS);
