// Acquires all of the requested lock names, or none. Odd rounds wait for one lock while holding
// none, and only try the others. That would rarely get several busy locks, so even rounds wait for
// the locks in order.
"use strict";
const { isTemporary } = require("./candidate.js");
const { Claim } = require("./claim.js");
const { now } = require("./clock.js");
const { AlreadyDone, NotAcquired, Unavailable } = require("./errors.js");
const { leaseEnd } = require("./lease.js");
const { timing } = require("./timing.js");
const { backoff, within } = require("./waiting.js");

/**
 * The maximum backoff between rounds. The random backoff separates clients that keep taking each
 * other's locks.
 */
const PAUSE_MAX = 200;

/**
 * An ordered round waits for further locks while it holds some. To break deadlocks, it gives up
 * after a timeout. That timeout doubles each time, up to the maximum or a third of the TTL, because
 * the locks are not renewed meanwhile.
 */
const DEADLOCK_TIMEOUT_MIN = 200;
const DEADLOCK_TIMEOUT_MAX = 10_000;

/** @typedef {import("./claim.js").Bounds} Bounds */

/**
 * Resolves to one granted claim per lock name, each with a valid lease. On failure, any grants are
 * released in the background.
 * @param {import("./cluster.js").Cluster} cluster
 * @param {import("./options.js").Terms} terms
 * @param {number} began When the wait began.
 */
async function acquire(
  cluster,
  { names, wait, fields, lockDelay, signal, scheduled, marksDone, candidate },
  began,
) {
  const end = began + wait;
  await cluster.endpoints.awaitAddress(signal);
  const bounds = {
    signal,
    until: Math.max(wait > 0 ? end + timing.attemptTimeout : 0, now() + cluster.connectTimeout),
  };
  // All clients sort by UTF-8 bytes, so that those that want the same locks wait in the same
  // queues.
  const sorted = [...names].sort((one, other) =>
    Buffer.compare(Buffer.from(one), Buffer.from(other)),
  );
  let [first] = sorted;
  for (let round = 1; ; round++) {
    const isOrdered = round % 2 === 0 && names.length > 1 && wait > 0;
    const order = isOrdered ? sorted : [first, ...names.filter((name) => name !== first)];
    const claims = order.map(
      (name) => new Claim(cluster, name, { fields, lockDelay, scheduled, marksDone }),
    );
    let answers;
    try {
      answers = await (isOrdered
        ? askInOrder(claims, end, round / 2 - 1, bounds)
        : ask(claims, wait > 0 ? end : undefined, bounds));
      if (answers.every((answer) => answer?.success) && (await confirm(claims, bounds))) {
        return claims;
      }
    } catch (error) {
      for (const claim of claims) claim.abandon();
      if (!candidate || !isTemporary(error) || now() >= end) throw error;
      await candidate.pause(first, error, { end, signal });
      continue;
    }
    const hasGrant = claims.some(({ token }) => token);
    const abandoned = Promise.all(claims.map((claim) => claim.abandon()));
    // Wait for the releases, or the next round could be blocked by this client's own grant.
    if (hasGrant) await within(timing.attemptTimeout, signal, abandoned);

    const obstacle =
      answers.find((answer) => answer?.done) ?? answers.find((answer) => answer && !answer.success);
    if (obstacle) first = claims[answers.indexOf(obstacle)].name;
    if (obstacle && (obstacle.done || now() >= end)) {
      const Kind = obstacle.done ? AlreadyDone : NotAcquired;
      const message = obstacle.queued ? "Lock not acquired in time" : obstacle.message;
      const waited = wait > 0 && !obstacle.done ? ` (waited ${wait} ms)` : "";
      const lastRun =
        scheduled && obstacle.done ? { sinceLastRun: Number(obstacle.lastRunMs ?? 0) } : {};
      throw Object.assign(
        new Kind(`${first}: ${message}${waited}`, { holder: obstacle.holder }),
        lastRun,
      );
    }
    await within(backoff(round, PAUSE_MAX), signal);
    if (now() >= bounds.until) {
      throw new Unavailable(`${first}: timed out before a grant was confirmed`);
    }
  }
}

/**
 * Waits for the first claim, and then tries the others.
 * @param {Claim[]} claims
 * @param {number | undefined} waitEnd
 * @param {Bounds} bounds
 */
async function ask([first, ...others], waitEnd, bounds) {
  const answer = await first.ask(waitEnd, bounds);
  return answer?.success
    ? [answer, ...(await all(others.map((claim) => claim.ask(undefined, bounds))))]
    : [answer];
}

/**
 * Waits for each claim in turn, until one is not granted.
 * @param {Claim[]} claims
 * @param {number} waitEnd
 * @param {number} earlier The number of earlier ordered rounds.
 * @param {Bounds} bounds
 */
async function askInOrder([first, ...others], waitEnd, earlier, bounds) {
  const began = now();
  const answers = [await first.ask(waitEnd, bounds)];
  const limit = Math.min(DEADLOCK_TIMEOUT_MAX, first.ttl / 3);
  const least =
    Math.min(1.5 * DEADLOCK_TIMEOUT_MIN * 2 ** earlier, limit) * (1 - Math.random() / 3);
  // The other queues are probably about as long as the first.
  const timeout = Math.min(Math.max(least, 1.5 * (now() - began)), limit);
  const end = Math.min(waitEnd, now() + timeout);
  for (const claim of others) {
    if (answers.at(-1)?.success) answers.push(await claim.ask(end, bounds));
  }
  return answers;
}

/**
 * Whether all claims are held now. After a long wait, the client cannot tell when the lease began,
 * so it renews first. It also renews if there are several locks: the highest fencing token covers
 * all of them only if all were still held when it was granted.
 * @param {Claim[]} claims
 * @param {Bounds} bounds
 */
async function confirm(claims, { signal, until }) {
  const [{ since, ttl }] = claims;
  if (claims.length === 1 && now() - since <= ttl / 3) return true;
  const renewals = await Promise.allSettled(
    claims.map((claim) => claim.renew({ signal, until: Math.min(until, now() + ttl) })),
  );
  signal?.throwIfAborted();
  return (
    renewals.every((renewal) => renewal.status === "fulfilled" && renewal.value.answer.success) &&
    claims.every((claim) => now() < leaseEnd(claim.since, claim.length))
  );
}

/**
 * Like `Promise.all`, but rejects only after all calls have settled, so that no Lock is sent after
 * the Unlock that cleans it up.
 * @template T
 * @param {Promise<T>[]} calls
 */
async function all(calls) {
  await Promise.allSettled(calls);
  return Promise.all(calls);
}

module.exports = { acquire };
