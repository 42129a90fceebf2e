// @ts-check
// The playground's magnifier: the part of the ring that follows one user's key, and why the key goes where it does.

import { element } from "./format.js";
import { describeReplicas } from "./ring-changes.js";
import { drawStretch, placeSlots } from "./ring-pictures.js";

/**
 * @typedef {object} Stretch
 * @property {{slot: number, number: number, is_out: boolean, is_new: boolean}[]} servers - the next ones, clockwise
 * @property {number} chosen - the index of the one that gets the key
 * @property {number} omitted - how many just before it are not drawn
 * @property {boolean} is_outweighed - whether a nearer one has lost to the weight of the chosen one
 */

/**
 * @typedef {object} User
 * @property {string} name
 * @property {number} slot
 * @property {number} owner
 * @property {Stretch} stretch
 * @property {Stretch | null} earlier - the stretch before the latest change, if that has moved the user
 */

/** @typedef {{owner: string, target: string, reason: "load_bound" | "failures"}} Detour */

const DETOUR_REASONS = { load_bound: "was at its load bound", failures: "kept failing" };

/** @param {Stretch} stretch */
const getOwner = ({ servers, chosen }) => servers[chosen].number;

/**
 * Leave out the last virtual servers if the current stretch has no room for them, or they would seem to have gone.
 * @param {Stretch} earlier
 * @param {Stretch} current
 */
function trimEarlier(earlier, current) {
  const slots = new Set(current.servers.map(({ slot }) => slot));
  const lastShared = earlier.servers.findLastIndex(({ slot }) => slots.has(slot));
  return { ...earlier, servers: earlier.servers.slice(0, Math.max(lastShared, earlier.chosen) + 1) };
}

/**
 * Name the time before a change.
 * @param {import("./playground-ring.js").Change} change
 * @param {boolean} isReturn - whether the change has brought back the replicas that had just left
 */
export function describeTimeBefore({ joined, left }, isReturn) {
  if (isReturn) return `While ${describeReplicas(joined, Object.keys(joined).length > 1 ? "were out" : "was out")}`;

  const events = [describeReplicas(joined, "joined"), describeReplicas(left, "left")];
  return `Before ${events.filter(Boolean).join(" and ")}`;
}

/**
 * @param {User} user
 * @param {Record<number, string>} hostnames - by replica number
 * @param {string} earlierTime - names the time of `user.earlier`
 * @param {Detour | null} detour - that of the user's latest request
 */
export function renderStretches({ name, slot, stretch, earlier }, hostnames, earlierTime, detour) {
  earlier &&= trimEarlier(earlier, stretch);
  const places = placeSlots(slot, earlier ? [earlier, stretch] : [stretch]);

  const renderRow = (/** @type {string} */ id, /** @type {string} */ time, /** @type {Stretch} */ row) => {
    const owner = getOwner(row);
    const caption = `${time}: ${name} → ${hostnames[owner]}`;
    return element(
      "div",
      { "data-time": id, "data-owner": owner },
      element("p", { text: caption, title: caption }),
      drawStretch(name, row, places),
    );
  };

  const reason = explain(name, stretch, earlier, hostnames, detour);
  return [
    element("b", { text: `The ring at ${name}'s key, magnified` }),
    ...(earlier ? [renderRow("earlier", earlierTime, earlier)] : []),
    renderRow("now", "Now", stretch),
    element("p", { class: "reason", "data-detour": detour?.reason, text: reason }),
  ];
}

/**
 * @param {string} name
 * @param {Stretch} stretch
 * @param {Stretch | null} earlier
 * @param {Record<number, string>} hostnames - by replica number
 * @param {Detour | null} detour
 */
function explain(name, stretch, earlier, hostnames, detour) {
  if (detour) {
    const { owner, target, reason } = detour;
    return `But ${owner} ${DETOUR_REASONS[reason]}, so ${name}'s latest request went on to ${target}.`;
  }

  const rows = earlier ? [stretch, earlier] : [stretch];
  const weighted = rows.find((row) => row.is_outweighed);
  const rule = weighted
    ? `${hostnames[getOwner(weighted)]} has more weight, so it reaches further.`
    : "A key goes clockwise to the first one.";

  const hasCrosses = rows.some((row) => row.servers.some((server) => server.is_out));
  const ending = hasCrosses ? "Keys skip those out of rotation (✕)." : "Click a user to follow it.";

  return `Each dot on the strip is a virtual server. ${rule} ${ending}`;
}
