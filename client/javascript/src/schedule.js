// One call of `every`: the schedule that it sends, and the retention period with which it finishes.
"use strict";
const { now } = require("./clock.js");

class ScheduledRun {
  #period;
  #minGap;
  #began = now();

  /**
   * @param {number} period
   * @param {number | undefined} minGap
   */
  constructor(period, minGap) {
    this.#period = period;
    this.#minGap = minGap;
  }

  /** The fields for an attempt that is sent now. */
  fields() {
    return {
      schedule: {
        periodMs: this.#period,
        minGapMs: this.#minGap,
        elapsedMs: Math.floor(now() - this.#began),
      },
    };
  }

  /**
   * Whether a skip may have missed a period. A last run within half a period is expected: another
   * host ran the job for this period.
   * @param {number} sinceLastRun
   */
  isUnexpectedSkip(sinceLastRun) {
    return sinceLastRun > this.#period / 2;
  }

  /**
   * The retention period for a run that finishes now. The API prescribes this formula, because a
   * request without a schedule sees only the retention period.
   */
  keep() {
    const rest = (this.#minGap ?? (this.#period * 5) / 6) - (now() - this.#began);
    return Math.floor(Math.max(rest, this.#period / 12, 1000));
  }
}

module.exports = { ScheduledRun };
