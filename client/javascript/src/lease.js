// Renews the lease of one lock name, and reports when it expires.
"use strict";
const { now } = require("./clock.js");
const { InvalidArgument, LockLost } = require("./errors.js");
const { timing } = require("./timing.js");
const { toRevocation } = require("./wire.js");

// A renewal takes up to three turns of the event loop. So if the application blocks the loop with
// long synchronous steps, a lease renews early at every opportunity, and saves a turn by not
// joining a batch. The next two constants are fractions of the lease, chosen so that a step that
// lasts an eighth of the lease is always detected.
/** How often an auto-renewed lease checks whether the event loop was blocked. */
const TICK = 1 / 12;
/** A timer that is later than this means that the event loop was blocked. */
const LATENESS_MAX = 1 / 24;
/**
 * The maximum number of early renewals sent as unary calls. The rest are batched, because thousands
 * of unary calls would themselves block the event loop and trigger more early renewals.
 */
const UNARY_MAX = 32;

/**
 * The early renewals in flight as unary calls. Counted across clients, because they share the event
 * loop.
 */
let unaryCount = 0;

/** @typedef {import("../types.js").LossReason} LossReason */
/** @typedef {import("../types.js").Revocation} Revocation */

/**
 * The local deadline of a lease. It is 10% earlier than on the servers, because NTP slewing can
 * slow this machine's clock by 8.33%.
 * @param {number} sent When the request was sent.
 * @param {number} length
 */
function leaseEnd(sent, length) {
  return sent + 0.9 * length;
}

class Lease {
  /** The local deadline. Once it has passed, no response revives the lease. */
  end = 0;
  #holder;
  #renews;
  #isRenewing = false;
  #isStopped = false;
  /** Whether the lease is running out because the client is closed. */
  #isClosed = false;
  /** @type {Revocation | undefined} Once the lock is revoked, `end` can only move earlier. */
  #revocation;
  /** @type {NodeJS.Timeout | undefined} */
  #timer;
  /** When the timer should fire: at the next tick, renewal or loss. */
  #planned = 0;
  /** The event loop was blocked since the last renewal began. */
  #isBlocked = false;
  /**
   * Created for the first call, which most holds never make.
   * @type {AbortController | undefined}
   */
  #calls;

  /**
   * @param {import("./claim.js").Claim} claim
   * @param {boolean} autoRenew
   * @param {{ lost: (loss: LockLost) => void, revoked: (revocation: Revocation) => void }} holder
   */
  constructor(claim, autoRenew, holder) {
    this.claim = claim;
    this.#renews = autoRenew;
    this.#holder = holder;
    this.#followClaim();
  }

  /** Whether the lease is running. Reports the loss if its timer is overdue. */
  check() {
    if (now() >= this.end) this.#expire();
    return !this.#isStopped;
  }

  /**
   * Resolves without an effect if the lease is lost meanwhile.
   * @param {number} ttl
   */
  async extend(ttl) {
    const outcome = this.#revocation
      ? undefined
      : await this.claim.extend(ttl, this.#boundsOfChange());
    if (outcome) this.#accept(outcome);
    if (this.#revocation) {
      throw new LockLost(`cannot extend ${this.claim.name}: ${describe(this.#revocation)}`, {
        reason: "revoked",
      });
    }
    if (!outcome?.answer.success) return;

    // A leader below state machine version 3 reports success, but ignores `atLeastMs`.
    const granted = this.claim.usable(outcome.answer);
    if (granted < ttl) {
      throw new InvalidArgument(
        `cannot extend ${this.claim.name} to ${ttl} ms: the cluster granted only ${granted} ms; ` +
          "check that `rules` in `raftlock status` is at least 3",
      );
    }
  }

  /** @param {Record<string, string>} metadata */
  async annotate(metadata) {
    const { answer } = await this.claim.annotate(metadata, this.#boundsOfChange());
    if (!answer.success && this.check()) this.lose("not_holder", answer.message);
  }

  /** Cancels all calls, and lets the lease run out. */
  stopRenewing() {
    this.#renews = false;
    this.#calls?.abort("stopped");
    this.#setTimer();
  }

  /** Like `stopRenewing`, and the lease no longer keeps the process alive. */
  close() {
    this.#isClosed = true;
    this.stopRenewing();
  }

  /** After this, nothing is renewed and nothing is reported. */
  stop() {
    clearTimeout(this.#timer);
    this.#isStopped = true;
    this.#calls?.abort("stopped");
  }

  /**
   * @param {LossReason} reason
   * @param {string} why
   */
  lose(reason, why) {
    if (this.#isStopped) return;
    this.stop();
    this.#holder.lost(new LockLost(`lock ${this.claim.name} was lost: ${why}`, { reason }));
  }

  get #signal() {
    this.#calls ??= new AbortController();
    return this.#calls.signal;
  }

  /**
   * The deadline and signal for `extend` and `annotate`. Losing the lock aborts the call, so the
   * deadline matters only if background renewals succeed while the call keeps failing.
   */
  #boundsOfChange() {
    return { until: this.end + timing.attemptTimeout, signal: this.#signal };
  }

  #followClaim() {
    this.end = leaseEnd(this.claim.since, this.claim.length);
    this.#setTimer();
  }

  #setTimer() {
    clearTimeout(this.#timer);
    if (this.#isStopped) return;
    const time = now();
    const next = this.#renews && !this.#isRenewing ? this.#due : this.end;
    this.#planned = this.#renews ? Math.min(next, time + this.claim.length * TICK) : next;
    this.#timer = setTimeout(() => this.#tick(), Math.max(1, Math.ceil(this.#planned - time)));
    if (this.#isClosed) this.#timer.unref();
  }

  #tick() {
    this.#noteLateness();
    if (this.#planned >= this.end) this.#expire();
    else if (!this.#isRenewing && (this.#isBlocked || this.#planned >= this.#due)) this.#renew();
    else if (this.check()) this.#setTimer();
  }

  #noteLateness() {
    this.#isBlocked ||= now() - this.#planned > this.claim.length * LATENESS_MAX;
  }

  /** When to renew. Rounded down, so that the renewals of many locks share their packets. */
  get #due() {
    const { since, length } = this.claim;
    const due = since + length / 3;
    return due - (due % (length / 300) || 0);
  }

  async #renew() {
    if (!this.check()) return;
    const isUnary = this.#isBlocked && unaryCount < UNARY_MAX;
    if (isUnary) unaryCount++;
    [this.#isRenewing, this.#isBlocked] = [true, false];
    this.#setTimer();
    // Only the signal ends this call, at the latest when the loss is reported.
    const outcome = await this.claim
      .renew({ until: Infinity, signal: this.#signal, isUnary })
      .catch(() => undefined);
    if (isUnary) unaryCount--;
    if (!outcome || !this.check()) return;
    this.#isRenewing = false;
    this.#noteLateness();
    this.#accept(outcome);
    // Renew without a timer, because even a 1 ms timer might not fire until after the application's
    // next synchronous step.
    if (this.#renews && this.#isBlocked) this.#renew();
  }

  /** @param {import("./server.js").Outcome} outcome The outcome of a renewal or an extension. */
  #accept({ answer, sent }) {
    if (!this.check()) return;
    if (answer.success) {
      if (!this.#revocation) this.#followClaim();
    } else if (Number(answer.remainingMs) > 0) {
      this.#revocation ??= toRevocation(answer);
      this.#renews = false;
      this.end = Math.min(this.end, leaseEnd(sent, this.claim.usable(answer)));
      this.#setTimer();
      this.#holder.revoked(this.#revocation);
    } else {
      this.lose(this.#revocation || answer.revokedBy ? "revoked" : "not_holder", answer.message);
    }
  }

  #expire() {
    if (this.#isStopped) return;
    if (this.#revocation) {
      this.lose("revoked", describe(this.#revocation));
    } else if (this.#isClosed) {
      this.lose("expired", "the client was closed, and the lease expired before the release");
    } else if (!this.#renews) {
      this.lose("expired", "the lease expired, and auto-renewal is off");
    } else if (this.#isRenewing) {
      this.lose("expired", `the lease was not renewed in time: ${this.claim.serverErrors()}`);
    } else {
      this.lose(
        "expired",
        "the lease was not renewed in time: the process was paused, or its event loop was blocked",
      );
    }
  }
}

/** @param {Revocation} revocation */
function describe({ by, reason }) {
  return `revoked by ${by}${reason && `: ${reason}`}`;
}

module.exports = { Lease, leaseEnd };
