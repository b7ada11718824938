// One call of `every`: the schedule that it sends, and the retention period with which it finishes.
"use strict";
const { now } = require("./clock.js");

/** The error with which servers without periodic jobs reject the `schedule` field. */
const UNKNOWN_FIELD = "unrecognized field name 'schedule'";

class ScheduledRun {
  #period;
  #minGap;
  #began = now();
  /**
   * Whether a server has rejected the `schedule` field. The next call of `every` sends it again.
   */
  #isUnsupported = false;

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
    if (this.#isUnsupported) return {};
    return {
      schedule: {
        periodMs: this.#period,
        minGapMs: this.#minGap,
        elapsedMs: Math.floor(now() - this.#began),
      },
    };
  }

  /**
   * Whether the request should be retried without its schedule.
   * @param {object} request
   * @param {import("./wire.js").Failure} failure
   */
  adapt(request, { code, message }) {
    const isUnknown =
      "schedule" in request && code === "invalid_argument" && message.includes(UNKNOWN_FIELD);
    this.#isUnsupported ||= isUnknown;
    return isUnknown;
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
   * The retention period for a run that finishes now. Older servers and clients, which do not
   * support schedules, rely on it alone.
   */
  keep() {
    const rest = (this.#minGap ?? (this.#period * 5) / 6) - (now() - this.#began);
    return Math.floor(Math.max(rest, this.#period / 12, 1000));
  }
}

module.exports = { ScheduledRun };
