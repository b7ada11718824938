// The attempts of one request that stay open although the next attempt has started.
//
// Their responses still count. And cancelling the Lock call that reached the leader last would give up the place or the grant. Once any
// attempt has returned a grant, cancelling the others has no effect.
"use strict";

/** Then a late attempt is cancelled, which bounds their number. */
const LATE_LIMIT = 8000;

/** @typedef {import("./server.js").Outcome} Outcome */

class LateAttempts {
  /** @type {Set<{ answer: Promise<Outcome>, cancel: () => void }>} */
  #open = new Set();

  /**
   * @param {{ cancel: () => void }} attempt
   * @param {Promise<Outcome | undefined>} outcome `undefined` if it decides nothing.
   * @param {number} rest What is left of the attempt's own limit.
   */
  add(attempt, outcome, rest) {
    const timer = setTimeout(attempt.cancel, Math.max(rest, 0) + LATE_LIMIT).unref();
    const entry = {
      /** @type {Promise<Outcome>} */
      answer: new Promise((resolve) => outcome.then((late) => {
        clearTimeout(timer);
        if (late) resolve(late);
        else this.#open.delete(entry);
      })),
      cancel: attempt.cancel,
    };
    this.#open.add(entry);
  }

  /** Those that decide nothing never resolve. */
  answers() {
    return [...this.#open].map(({ answer }) => answer);
  }

  cancel() {
    for (const { cancel } of this.#open) cancel();
  }
}

module.exports = { LateAttempts };
