// @ts-check
// Asks every node of `bookings` about its cache. The nodes do not know each other, and the load balancer hashes on the
// path. So the page tries numbered paths, and remembers one that leads to each node.

import { request } from "/page/api.js";

/** @typedef {import("./caches.js").Report} Report */

/** A browser sends this many requests at a time over HTTP/1.1. */
const PATHS_PER_ROUND = 6;
const MAX_ROUNDS = 4;

/** @type {Map<string, number | null>} The number of each node's path, or null if it is still to be found. */
const paths = new Map();

let nextNumber = 0;

/**
 * Note a node that has responded to another request, so that the next search looks for it.
 * @param {string} node
 */
export function expectNode(node) {
  if (!paths.has(node)) paths.set(node, null);
}

/**
 * Return the report of each node that can be reached, in the order of their names.
 * @param {string} booking - the id of a booking, or empty
 */
export async function collectReports(booking) {
  /** @type {Map<string, Report>} */
  const reports = new Map();

  async function ask(/** @type {number} */ number) {
    const path = `/caches/${number}?${new URLSearchParams({ booking })}`;
    const { ok, message } = await request("GET", path, { attempts: 1 });
    if (!ok) return;

    reports.set(message.node, message);
    paths.set(message.node, number);
  }

  // One new path each time finds a node that has been added.
  const isFirstSearch = nextNumber === 0;
  await Promise.all([...paths.values(), nextNumber++].filter((number) => number !== null).map(ask));

  const listMissing = () => [...paths.keys()].filter((node) => !reports.has(node));
  for (let round = 0; round < MAX_ROUNDS && reports.size && (isFirstSearch || listMissing().length); round++) {
    await Promise.all(Array.from({ length: PATHS_PER_ROUND }, () => ask(nextNumber++)));
  }

  for (const node of listMissing()) paths.delete(node);
  return [...reports.values()].sort((a, b) => a.node.localeCompare(b.node, "en", { numeric: true }));
}
