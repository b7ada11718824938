// Retries for `lead`, which keeps campaigning while the cluster is unreachable, or has no
// capacity for its request.
"use strict";
const { now } = require("./clock.js");
const { Unavailable } = require("./errors.js");
const { within } = require("./waiting.js");
const { refusalOf } = require("./wire.js");

/**
 * The average pause between attempts. Capacity returns when other clients release locks or an
 * operator acts, so faster retries gain little.
 */
const PAUSE = 1000;
/**
 * How often the error is reported again, so that it appears in the recent logs of a waiting
 * service.
 */
const REPORT_INTERVAL = 60_000;

class Candidate {
  #quietUntil = -Infinity;

  /**
   * Reports the error and waits before the next attempt, until `end` at the latest.
   * @param {string} name
   * @param {unknown} error
   * @param {{ end: number, signal?: AbortSignal }} bounds
   */
  async pause(name, error, { end, signal }) {
    if (now() >= this.#quietUntil) {
      this.#quietUntil = now() + REPORT_INTERVAL;
      process.emitWarning(
        `cannot join the election for ${name}: ${Object(error).message}; retrying`,
        "RaftLockWarning",
      );
    }
    await within(Math.min(PAUSE * (0.5 + Math.random()), end - now()), signal);
  }
}

/**
 * Whether no server has responded, or a quota, the lock table, a queue or the leader's disk is
 * full.
 * @param {unknown} error
 */
function isTemporary(error) {
  if (error instanceof Unavailable) return true;
  return ["LIMIT_REACHED", "QUEUE_FULL", "DISK_LOW"].includes(refusalOf(error).reason ?? "");
}

module.exports = { Candidate, isTemporary };
