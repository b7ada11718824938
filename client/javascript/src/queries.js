// The calls that need no held lock: reading, listing and revoking.
"use strict";
const { toLockInfo, toLockSummary } = require("./wire.js");

/** The largest page that a server returns. */
const PAGE_SIZE = 1000;

/**
 * @typedef {(method: import("./cluster.js").Call["method"], request: object)
 *   => Promise<import("./wire.js").Message>} Ask
 */

/**
 * @param {import("./cluster.js").Cluster} cluster
 * @param {AbortSignal} signal
 * @param {() => number} until The deadline of a call that starts now.
 * @returns {Ask}
 */
function asker(cluster, signal, until) {
  return async (method, request) =>
    (await cluster.call({ method, signal, until: until(), prepare: () => ({ request }) })).answer;
}

/**
 * @param {Ask} ask
 * @param {string} resourceId
 */
async function get(ask, resourceId) {
  return toLockInfo(await ask("GetLock", { resourceId }));
}

/**
 * @param {Ask} ask
 * @param {string} resourceId
 * @param {bigint} token
 */
async function holds(ask, resourceId, token) {
  const { holders } = toLockInfo(await ask("GetLock", { resourceId, fencingToken: String(token) }));
  return holders.some((holder) => holder.token === token && !holder.done);
}

/**
 * @param {Ask} ask
 * @param {string} prefix
 */
async function list(ask, prefix) {
  /** @type {import("../types.js").LockSummary[]} */
  const locks = [];
  let pageToken = "";
  do {
    const page = await ask("ListLocks", { prefix, pageSize: PAGE_SIZE, pageToken });
    locks.push(...(page.locks ?? []).map(toLockSummary));
    pageToken = page.nextPageToken;
  } while (pageToken);
  return locks;
}

module.exports = { asker, get, holds, list };
