// Health probes. To a waiter, a frozen or partitioned server looks like a lock that is not free
// yet, so a silent connection with pending requests is probed.
"use strict";
const { now } = require("./clock.js");
const { timing } = require("./timing.js");
const { within } = require("./waiting.js");
const { SILENCE, isRetryable } = require("./wire.js");

/**
 * The response is awaited in steps: a blocked event loop uses up only one, so it does not look like
 * a silent server.
 */
const STEPS = 5;
/**
 * How long a probe stays open, even after it has timed out, so that a late response can update the
 * latency estimate.
 */
const PROBE_LIMIT = 5000;

/** @typedef {import("./server.js").Route} Route */
/** @typedef {import("./server.js").Outcome} Outcome */

/**
 * @typedef {object} Health
 * @property {Set<{ name: string, move: () => void }>} pending The requests that have no response,
 *   and were not retried elsewhere.
 * @property {number} silentSince
 * @property {number} heard When the last successful response came.
 * @property {boolean} isWaiting Whether the last response was to a probe.
 * @property {boolean} isMonitored
 */

class Prober {
  /** The estimated duration of a request that does not wait. */
  #latency = 0;
  /** @type {WeakMap<import("./connection.js").Connection, Health>} */
  #healths = new WeakMap();
  #endpoints;
  #checkClusterId;

  /**
   * @param {import("./endpoints.js").Endpoints} endpoints
   * @param {(outcome: Outcome) => Outcome} checkClusterId Turns the response of another cluster
   *   into a failure.
   */
  constructor(endpoints, checkClusterId) {
    this.#endpoints = endpoints;
    this.#checkClusterId = checkClusterId;
  }

  /**
   * Monitors a connection until the returned function gets the outcome of the request.
   * @param {Route} route
   * @param {import("./wire.js").Message} request
   * @param {() => void} move Called if a probe fails: the request must be retried elsewhere.
   * @returns {(outcome: Outcome) => void}
   */
  expect(route, request, move) {
    const health = this.#healths.get(route.connection) ?? this.#newHealth(route.connection);
    if (health.pending.size === 0) {
      health.silentSince = now();
      health.isWaiting = false;
    }
    const entry = { name: readableName(request), move };
    health.pending.add(entry);
    if (!health.isMonitored) this.#monitor(route, health);
    return ({ failure, sent }) => {
      health.pending.delete(entry);
      if (failure) return;
      hear(health, false);
      if (!request.waitMs) this.#measured(health.heard - sent);
    };
  }

  /** @param {import("./connection.js").Connection} connection */
  #newHealth(connection) {
    /** @type {Health} */
    const health = {
      pending: new Set(),
      silentSince: 0,
      heard: -Infinity,
      isWaiting: false,
      isMonitored: false,
    };
    this.#healths.set(connection, health);
    return health;
  }

  /** How long a healthy server may take to respond. */
  get #probeTimeout() {
    return Math.min(Math.max(3 * this.#latency, timing.probeTimeoutMin), timing.attemptTimeout);
  }

  /**
   * Updates the latency estimate. It drops immediately, so that one stall does not slow down the
   * next failover.
   * @param {number} sample
   */
  #measured(sample) {
    this.#latency = Math.min(sample, (this.#latency + sample) / 2);
  }

  /**
   * Runs until nothing is pending.
   * @param {Route} route
   * @param {Health} health
   */
  async #monitor(route, health) {
    health.isMonitored = true;
    while (health.pending.size > 0) {
      const rest = health.silentSince + this.#silenceMax(health) - now();
      if (rest > 0) {
        await new Promise((resolve) =>
          setTimeout(resolve, Math.ceil(Math.min(rest, timing.probeTimeoutMin))).unref(),
        );
        continue;
      }

      const sent = now();
      const [{ name }] = health.pending;
      const failure = await this.#probe(route, name);

      // If another response has arrived meanwhile, the server is only busy.
      if (health.heard > sent) continue;

      // A server that denies the probe is no reason to retry the calls.
      if (!failure || !isRetryable(failure)) {
        hear(health, true);
        continue;
      }

      route.link.reconnect(route.connection);
      this.#endpoints.failOver(route.server, failure);
      for (const { move } of health.pending) move();
      health.pending.clear();
    }
    health.isMonitored = false;
  }

  /**
   * How long a connection may be silent before it is probed: less during a failover, to detect each
   * bad server quickly, and more during long waits on a healthy server, to reduce load.
   * @param {Health} health
   */
  #silenceMax({ heard, isWaiting }) {
    if (heard <= this.#endpoints.failedAt) return this.#probeTimeout / 5;
    return isWaiting ? 2 * this.#probeTimeout : this.#probeTimeout;
  }

  /**
   * Checks the server by reading a lock. A read needs a quorum, writes nothing, and is allowed for
   * any user of the lock.
   * @param {Route} route
   * @param {string} resourceId
   */
  async #probe(route, resourceId) {
    // Filtering by a fencing token keeps the response small, because it omits all other holders and
    // the waiters.
    const attempt = route.server.send(route, "GetLock", { resourceId, fencingToken: "1" });
    const timer = setTimeout(attempt.cancel, PROBE_LIMIT).unref();
    let isOver = false;
    const outcome = attempt.outcome.then((response) => {
      clearTimeout(timer);
      if (!response.failure) this.#measured(now() - response.sent);
      return isOver ? response : this.#checkClusterId(response);
    });

    const length = this.#probeTimeout / STEPS;
    for (let step = 0; step < STEPS; step++) {
      const response = await within(length, undefined, outcome);
      if (response) return response.failure;
    }
    isOver = true;
    return SILENCE;
  }
}

/**
 * @param {Health} health
 * @param {boolean} isProbe
 */
function hear(health, isProbe) {
  health.heard = now();
  health.silentSince = health.heard;
  health.isWaiting = isProbe;
}

/**
 * A lock that the sender of this request may read. Permission to read a prefix covers the lock of
 * that name, and the empty prefix covers every name.
 * @param {import("./wire.js").Message} request
 * @returns {string}
 */
function readableName({ resourceId, prefix }) {
  return resourceId ?? (prefix || "probe");
}

module.exports = { Prober, readableName };
