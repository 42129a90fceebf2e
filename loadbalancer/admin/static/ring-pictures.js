// The SVG pictures of the hash ring. Angles are given in turns, clockwise from the top.
//
// A key is never marked on a colour other than that of its real arc. A large ring has more arcs than the screen
// has pixels. Its picture therefore shows either the shares without keys, or keys on a band without colours.

import { colourIndex, count, number, percent, time } from "./format.js";

const SIZE = 240;
const CENTRE = [SIZE / 2, SIZE / 2];

/** The radius of a numbered dot. */
const DOT_RADIUS = 9;

/** The height of the magnified part, and how far its ends lie below its middle. */
const [MAGNIFIED_HEIGHT, MAGNIFIED_DROP] = [108, 18];

/** A magnified arc is at least this wide, so that the dots of neighbouring slots do not overlap. */
const MIN_ARC_WIDTH = 2 * DOT_RADIUS + 3;

/** The key's own arc is wider by this much, which leaves room for the marker and the arrow. */
const KEY_ARC_EXTRA_WIDTH = 44;

/** The magnified part shows at least this many arcs after the key's own. */
const MIN_ARCS_AFTER_KEY = 4;

/** The pins of two users are at least this many turns apart, which leaves room for their names. */
const MIN_USER_GAP = 1 / 14;

/** The pictures of the playground share a width. */
const [PLAYGROUND_WIDTH, USERS_HEIGHT, STRETCH_HEIGHT] = [314, 204, 36];

/** Draw a small ring with all its arcs and virtual servers, and mark the slot of its key if it has one. */
export function drawArcs(ring) {
  const { arcs, slots, key } = ring;
  const [outer, inner] = [107, 85];
  const svg = canvas(SIZE, SIZE, `A ring with ${count(arcs.length, "virtual server")}. ${key ? describeKey(key) : ""}`);

  svg.append(...arcs.map((arc) => arcBand(outer, inner, arc, slots, describeArc(arc, ring))));

  // Neighbouring slots are closer together than a dot is wide, so the dots alternate between two circles.
  for (const [index, arc] of arcs.entries()) {
    const [cx, cy] = point(CENTRE, inner - 5 - 5 * (index % 2), (arc.slot + 0.5) / slots);
    svg.append(shape("circle", { cx, cy, r: 2.6, "data-colour": colourIndex(arc.number) }));
  }

  for (const arc of arcs) {
    const middle = (arc.slot + 1 - arc.length / 2) / slots;
    svg.append(...labelBand((outer + inner) / 2, middle, arc.length / slots, arc.number));
  }

  for (const turn of [0, 0.25, 0.5, 0.75]) {
    svg.append(text(point(CENTRE, inner - (turn % 0.5 ? 26 : 21), turn), number(Math.round(turn * slots)), "muted"));
  }
  if (key) svg.append(pointer(CENTRE, outer, (key.slot + 0.5) / slots));
  svg.append(text([CENTRE[0], CENTRE[1] - 2], String(arcs.length), "large"), text([CENTRE[0], CENTRE[1] + 21], "virtual servers", "muted"));
  return svg;
}

/** Draw a large ring as one sector for each replica's share. */
export function drawShares({ replicas, virtual_servers: virtualServers }) {
  const [outer, inner] = [112, 74];
  const svg = canvas(SIZE, SIZE, `The shares of ${count(replicas.length, "replica")}`);

  let start = 0;
  for (const { hostname, number: replica, share } of replicas) {
    svg.append(band(CENTRE, outer, inner, start, start + share, replica, `${hostname}: ${percent(share)}`));
    svg.append(...labelBand((outer + inner) / 2, start + share / 2, share, replica));
    start += share;
  }

  const total = number(replicas.length * virtualServers);
  svg.append(text([CENTRE[0], CENTRE[1] - 8], total, "large"), text([CENTRE[0], CENTRE[1] + 16], "virtual servers", "muted"));
  return svg;
}

/**
 * Draw each user at its slot, with the number of its owner. Those who `moved` at the Unix time `movedAt` get a halo,
 * and the `followed` one gets a dark dot.
 */
export function drawUsers({ users, arcs, slots }, moved, movedAt, followed) {
  const [outer, inner] = [56, 46];
  const centre = [PLAYGROUND_WIDTH / 2, USERS_HEIGHT / 2];
  const svg = canvas(PLAYGROUND_WIDTH, USERS_HEIGHT, "The hash ring", "group");

  svg.append(shape("circle", { cx: centre[0], cy: centre[1], r: (outer + inner) / 2, class: "track", "stroke-width": outer - inner }));
  svg.append(...arcs.map((arc) => arcBand(outer, inner, arc, slots, `Replica ${arc.number}`, centre)));
  svg.append(text([centre[0], centre[1] - (moved.length ? 21 : 0)], "Hash ring", "name"));
  if (moved.length) {
    const lines = ["Framed users", "moved at", time(1000 * movedAt)];
    svg.append(...lines.map((line, index) => text([centre[0], centre[1] - 4 + 14 * index], line, "muted")));
  }

  const sorted = users.toSorted((a, b) => a.slot - b.slot);
  const turns = sorted.map(({ slot }) => (slot + 0.5) / slots);

  for (const [index, turn] of spread(turns).entries()) {
    const { name, owner } = sorted[index];
    const [x, y] = point(centre, outer + 17, turn);
    const group = pin([point(centre, inner, turns[index]), point(centre, outer + 2, turns[index]), [x, y]], owner, moved.includes(name), square);

    // A name is wider than high, so it needs more room beside its pin than above it.
    const [dx, dy] = point([0, 0], 1, turn);
    const label = nameTag([x + dx * (19 + 4 * name.length), y + dy * 21], name, name === followed);

    // The label contains the visible words in their order, so that speech input finds the button.
    const control = { role: "button", tabindex: 0, "aria-pressed": name === followed, "aria-label": `Replica ${owner}: ${name}` };
    svg.append(shape("g", { "data-key": name, "data-owner": owner, ...control }, group, " ", ...label));
  }

  const [cx, cy] = point(centre, (outer + inner) / 2, turns[sorted.findIndex(({ name }) => name === followed)]);
  svg.append(shape("circle", { cx, cy, r: 4.5, class: "key" }));
  return svg;
}

/**
 * Return the x of each slot in the stretches of one key, so that a virtual server has the same place in all of them.
 * The old ones stand at equal distances, and make way only if the new ones do not fit between them.
 */
export function placeSlots(keySlot, stretches) {
  const [firstX, lastX, gap] = [84, PLAYGROUND_WIDTH - 12, 38];
  const servers = stretches.flatMap((stretch) => stretch.servers);
  const old = new Set(servers.filter((server) => !server.is_new).map(({ slot }) => slot));
  const afterOmission = stretches.filter(({ omitted }) => omitted).map((stretch) => stretch.servers[stretch.chosen].slot);

  // The slots below the key's own come last, because the ring wraps around.
  const slots = [...new Set(servers.map(({ slot }) => slot))].sort((a, b) => (a < keySlot) - (b < keySlot) || a - b);
  const widths = slots.map((slot) => (afterOmission.includes(slot) ? gap + 16 : gap / 2));

  let [x, usualX] = [firstX - gap, firstX - gap];
  let remaining = widths.reduce((sum, width) => sum + width);
  const scale = Math.min(1, (lastX - x) / remaining);

  const places = new Map();
  for (const [index, slot] of slots.entries()) {
    if (old.has(slot)) usualX += gap;
    remaining -= widths[index];
    x = Math.min(Math.max(x + scale * widths[index], usualX), lastX - scale * remaining);
    places.set(slot, x);
  }
  return places;
}

/** Draw the virtual servers that follow a key at their `places`, with an arrow to the one that gets the key. */
export function drawStretch(name, { servers, chosen, omitted }, places) {
  const [y, keyX] = [23, 26];
  const toX = (index) => places.get(servers[index].slot);

  const numbers = servers.map((server) => `${server.number}${server.is_out ? " (out of rotation)" : ""}`);
  const svg = canvas(PLAYGROUND_WIDTH, STRETCH_HEIGHT, `The next virtual servers belong to the replicas ${numbers.join(", ")}.`);
  svg.append(shape("path", { d: `M0 ${y - 5}H${PLAYGROUND_WIDTH - 7}l7 5l-7 5H0Z`, class: "stretch" }));

  for (const [index, server] of servers.entries()) {
    const x = toX(index);
    const dot = pin([[x, y]], server.number, false);
    dot.append(shape("title", {}, `Slot ${number(server.slot)}`));

    // The cross leaves out its middle, so that the number stays legible.
    const cross = shape("path", { d: `M${x - 11} ${y - 11}l7 7m8 8l7 7m0 -22l-7 7m-8 8l-7 7`, class: "cross" });
    svg.append(server.is_out ? shape("g", { class: "out" }, dot, cross) : dot);
  }
  if (omitted) svg.append(text([toX(chosen) - 27, y], `+${omitted}`, "muted"));

  const end = toX(chosen);
  svg.append(shape("path", { d: `M${keyX} ${y - 8}V7q0 -5 5 -5H${end - 5}q5 0 5 5V13m-4 -5l4 5l4 -5`, class: "hop" }));
  svg.append(...nameTag([keyX, y], name, true));
  return svg;
}

/** Return a user's name on a plate. The plate is dark for the user whom the magnifier follows. */
function nameTag([x, y], name, isFollowed) {
  const width = 10 + 6.5 * name.length;
  const plate = shape("rect", { x: x - width / 2, y: y - 8, width, height: 16, rx: 8, class: isFollowed ? "key" : "plate" });
  return [plate, text([x, y], name, isFollowed ? "on-key" : "")];
}

/** Push sorted turns apart until neighbours keep `MIN_USER_GAP`, also across the top of the ring. */
function spread(turns) {
  const result = [...turns];
  for (let round = 0; round < 100; round++) {
    for (const index of result.keys()) {
      const next = (index + 1) % result.length;
      const gap = result[next] - result[index] + (next ? 0 : 1);
      const push = Math.max(0, MIN_USER_GAP - gap) / 2;
      result[index] -= push;
      result[next] += push;
    }
  }
  return result;
}

/** Return the arc that contains the key's slot. */
export function findKeyArc({ key, slots }) {
  return key.arcs.find((arc) => (arc.slot - key.slot + slots) % slots < arc.length);
}

/** Draw the arcs around the key as a slightly curved band, with an arrow to the next virtual server. */
export function drawMagnified(ring, width) {
  const { key, slots } = ring;
  const own = findKeyArc(ring);
  const svg = canvas(width, MAGNIFIED_HEIGHT, `The ring around the key, magnified. ${describeKey(key)}`);

  // The band is part of the circle that passes through its middle and both of its ends.
  const half = width / 2 - DOT_RADIUS;
  const outer = (half ** 2 + MAGNIFIED_DROP ** 2) / (2 * MAGNIFIED_DROP);
  const inner = outer - 22;
  const centre = [width / 2, 36 + outer];
  const toTurn = (x) => Math.asin((x - half) / outer) / (2 * Math.PI);

  for (const { arc, start, end } of layOut(selectArcs(key.arcs, own), own, 2 * half)) {
    svg.append(band(centre, outer, inner, toTurn(start + 2), toTurn(end), arc.number, describeArc(arc, ring)));
    svg.append(pin([inner + 1, inner - 17].map((radius) => point(centre, radius, toTurn(end - 1))), arc.number, arc === own));
    if (arc !== own) continue;

    // The marker keeps clear of both ends of the arc, so that it is plain which arc it points at.
    const distance = (arc.slot - key.slot + slots) % slots;
    const x = end - 7 - ((end - start - 16) * distance) / arc.length;
    svg.append(pointer(centre, outer, toTurn(x)), nameKey(point(centre, outer + 24, toTurn(x)), key.key, width));
    if (distance > 0) svg.append(arrow(point(centre, outer - 11, toTurn(x - 5)), point(centre, outer - 11, toTurn(end - 3)), arc.number));
  }
  return svg;
}

/** Drop the last arcs, but keep the first one after the key that belongs to another replica. */
function selectArcs(arcs, own) {
  const position = arcs.indexOf(own);
  const fallback = arcs.findIndex((arc, index) => index > position && arc.number !== own.number);
  return arcs.slice(0, Math.max(position + MIN_ARCS_AFTER_KEY, fallback) + 1);
}

/** Give each arc its minimum width, and divide the rest of the width in proportion to the arcs' lengths. */
function layOut(arcs, own, width) {
  const minimum = Math.min(MIN_ARC_WIDTH, (width - KEY_ARC_EXTRA_WIDTH) / arcs.length);
  const slots = arcs.reduce((sum, arc) => sum + arc.length, 0);
  const perSlot = (width - KEY_ARC_EXTRA_WIDTH - arcs.length * minimum) / slots;

  let end = 0;
  return arcs.map((arc) => {
    const start = end;
    end += minimum + arc.length * perSlot + (arc === own ? KEY_ARC_EXTRA_WIDTH : 0);
    return { arc, start, end };
  });
}

/** Return the key's name, moved and shortened so that it stays within the picture. */
function nameKey([x, y], name, width) {
  const shortName = name.length > 16 ? `${name.slice(0, 15)}…` : name;
  const margin = 5 * shortName.length;
  return text([Math.min(Math.max(x, margin), width - margin), y], shortName, "name");
}

function describeKey({ slot, order }) {
  return `The key is at slot ${number(slot)}, which belongs to ${order[0]}.`;
}

function describeArc(arc, { replicas }) {
  const { hostname } = replicas.find((replica) => replica.number === arc.number);
  return `${hostname}: the virtual server at slot ${number(arc.slot)} owns ${count(arc.length, "slot")}`;
}

// Shapes

function shape(name, attributes, ...children) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) node.setAttribute(key, value);
  node.append(...children);
  return node;
}

function canvas(width, height, label, role = "img") {
  return shape("svg", { class: "ring-picture", viewBox: `0 0 ${width} ${height}`, role, "aria-label": label });
}

function point([x, y], radius, turn) {
  const angle = 2 * Math.PI * turn;
  return [x + radius * Math.sin(angle), y - radius * Math.cos(angle)].map((value) => Number(value.toFixed(2)));
}

function text([x, y], content, kind) {
  return shape("text", { x, y, class: kind }, content);
}

/** Return the part of a ring between two radii and two turns, in a replica's colour. */
function band(centre, outer, inner, from, to, replica, title) {
  // SVG draws nothing for an arc that ends where it begins.
  const end = Math.min(to, from + 0.9999);
  const isLong = Number(end - from > 0.5);
  const outside = `M${point(centre, outer, from)}A${outer} ${outer} 0 ${isLong} 1 ${point(centre, outer, end)}`;
  const inside = `L${point(centre, inner, end)}A${inner} ${inner} 0 ${isLong} 0 ${point(centre, inner, from)}Z`;
  return shape("path", { d: outside + inside, "data-colour": colourIndex(replica), "data-number": replica }, shape("title", {}, title));
}

/** Return an arc's band on the whole ring. Slot n covers the turns from n to n + 1, divided by the number of slots. */
function arcBand(outer, inner, arc, slots, title, centre = CENTRE) {
  const end = (arc.slot + 1) / slots;
  return band(centre, outer, inner, end - arc.length / slots, end, arc.number, title);
}

/** Return the replica's number for a band of the whole ring, or nothing if the band is too short for it. */
function labelBand(radius, turn, length, replica) {
  if (2 * Math.PI * radius * length < 4 + 8 * String(replica).length) return [];
  return [numeral(point(CENTRE, radius, turn), replica)];
}

function numeral([x, y], replica) {
  return shape("text", { x, y, "data-colour": colourIndex(replica) }, replica);
}

/** Return a line through some points, with a replica's numbered dot at its end. */
function pin(points, replica, isMarked, drawHead = circle) {
  const colour = { "data-colour": colourIndex(replica) };
  const [cx, cy] = points.at(-1);
  const stem = shape("path", { d: `M${points.join("L")}`, ...colour });
  const head = drawHead(cx, cy, DOT_RADIUS, colour);

  const group = shape("g", { class: replica > 99 ? "pin long" : "pin" }, stem, head, numeral([cx, cy], replica));
  if (isMarked) group.append(drawHead(cx, cy, DOT_RADIUS + 2.5, { class: "halo" }));
  return group;
}

/** Return the head of a virtual server's pin. */
function circle(cx, cy, r, attributes) {
  return shape("circle", { cx, cy, r, ...attributes });
}

/** Return the head of a user's pin, which looks as large as a circle of the radius `r`. */
function square(cx, cy, r, attributes) {
  const half = r - 1;
  return shape("rect", { x: cx - half, y: cy - half, width: 2 * half, height: 2 * half, rx: 1.5, ...attributes });
}

/** Return an arrow from left to right, for drawing on a replica's colour. */
function arrow(from, to, replica) {
  return shape("path", { d: `M${from}L${to}m-5 -4l5 4l-5 4`, class: "arrow", "data-colour": colourIndex(replica) });
}

/** Return a triangle whose tip touches a circle from outside. */
function pointer(centre, radius, turn) {
  const [x, y] = point(centre, radius, turn);
  return shape("path", { d: "M0 0L-6 -12H6Z", class: "key", transform: `translate(${x} ${y}) rotate(${360 * turn})` });
}
