// The attempts of one request that stay open although the next attempt has started.
//
// Their responses are still useful, and canceling the Lock call that reached the leader last would
// give up the queue position or the grant. Once any attempt has returned a grant, canceling the
// others has no effect.
"use strict";

/**
 * A late attempt is canceled this long after its own timeout, which bounds the number of open
 * attempts.
 */
const LATE_LIMIT = 8000;

/** @typedef {import("./server.js").Outcome} Outcome */

class LateAttempts {
  /** @type {Set<{ answer: Promise<Outcome>, cancel: () => void }>} */
  #open = new Set();

  /**
   * @param {{ cancel: () => void }} attempt
   * @param {Promise<Outcome | undefined>} outcome Resolves to `undefined` if the response does not
   *   settle the request.
   * @param {number} rest The time left until the attempt's own timeout.
   */
  add(attempt, outcome, rest) {
    const timer = setTimeout(attempt.cancel, Math.max(rest, 0) + LATE_LIMIT).unref();
    const entry = {
      /** @type {Promise<Outcome>} */
      answer: new Promise((resolve) =>
        outcome.then((late) => {
          clearTimeout(timer);
          if (late) resolve(late);
          else this.#open.delete(entry);
        }),
      ),
      cancel: attempt.cancel,
    };
    this.#open.add(entry);
  }

  /** One promise per open attempt, which resolves only if its response settles the request. */
  answers() {
    return [...this.#open].map(({ answer }) => answer);
  }

  cancel() {
    for (const { cancel } of this.#open) cancel();
  }
}

module.exports = { LateAttempts };
