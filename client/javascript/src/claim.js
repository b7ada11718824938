// A claim is one request ID for one lock name. This module makes the calls for a claim: Lock,
// Renew, Annotate and Unlock.
"use strict";
const { randomUUID } = require("./builtins.js").crypto;
const { now } = require("./clock.js");
const { CALL_TIMEOUT, PAUSE_MAX, TRIES_MAX } = require("./cluster.js");
const { Unavailable } = require("./errors.js");
const { LateAttempts } = require("./late.js");
const { timing } = require("./timing.js");
const { within } = require("./waiting.js");
const { refusalOf } = require("./wire.js");

/**
 * The long-poll interval. A server responds to a waiter after this long, and keeps its queue
 * position for another 10 s.
 */
const LONG_POLL_INTERVAL = 3000;

/** @typedef {{ until: number, signal?: AbortSignal }} Bounds */

/** The shortest TTL that servers accept. */
const TTL_MIN = 1000;

class Claim {
  /** The fencing token, or 0 until the lock is granted. */
  token = 0n;
  /** The send time of the request that started the newest lease. */
  since = -Infinity;
  /** The version of the newest lease, or 0 if it has none. */
  #version = 0n;
  /** The newest lease as the servers granted it, without the lock delay. */
  #granted;
  /** The sequence number of the last metadata update. */
  #sequence = 0;
  #lockDelay;
  #cluster;
  #fields;
  #scheduled;
  /** Whether the request declares that the lock will be marked done. */
  #marksDone;
  #key;
  /** Whether the cluster may have a grant or a queue position for this request ID. */
  #mayExist = false;
  /** An Unlock has been started. */
  #isOver = false;
  /**
   * The IDs of other clusters that were sent an Unlock for this request ID. If the client switches
   * to one of them, that Unlock could release a later grant.
   * @type {(string | undefined)[]}
   */
  #undone = [];

  /**
   * @param {import("./cluster.js").Cluster} cluster
   * @param {string} name
   * @param {Pick<import("./options.js").Terms, "fields" | "lockDelay" | "scheduled" | "marksDone">} terms
   */
  constructor(cluster, name, { fields, lockDelay, scheduled, marksDone }) {
    this.name = name;
    this.ttl = fields.ttlMs - lockDelay;
    this.#granted = this.ttl;
    this.#lockDelay = lockDelay;
    this.#cluster = cluster;
    this.#fields = fields;
    this.#scheduled = scheduled;
    this.#marksDone = marksDone;
    this.#key = { resourceId: name, clientId: cluster.owner, requestId: newRequestId() };
  }

  /**
   * The length of the newest lease. Less than the TTL if another client has renewed the lock with a
   * shorter one.
   */
  get length() {
    return Math.min(this.ttl, this.#granted);
  }

  /**
   * How much of the lease in a response the holder may use.
   * @param {import("./wire.js").Message} answer
   */
  usable({ remainingMs }) {
    return Math.max(0, (Number(remainingMs) || 0) - this.#lockDelay);
  }

  serverErrors() {
    return this.#cluster.endpoints.report();
  }

  /**
   * Requests the lock and returns the final response, or `undefined` if the caller must retry with
   * a new request ID.
   * @param {number | undefined} waitEnd When to stop waiting. If undefined, the request does not
   *   wait.
   * @param {Bounds} bounds
   */
  async ask(waitEnd, bounds) {
    // Waiting requests cannot be throttled, because each needs its queue position. So during a
    // burst, first make a throttled attempt that does not wait.
    const isBurst = ++this.#cluster.asking > TRIES_MAX;
    try {
      if (waitEnd === undefined || isBurst) {
        const answer = await this.#try(bounds);
        const isHeldByOther = answer && !answer.success && !answer.done;
        if (waitEnd === undefined || !isHeldByOther) return answer;
      }
      return await this.#request(waitEnd, bounds);
    } finally {
      this.#cluster.asking--;
    }
  }

  /** @param {Bounds} bounds */
  async #try(bounds) {
    const { turn, leave } = this.#cluster.tries.enter();
    try {
      // Wait in steps, because the deadline may be infinite and a timer's delay cannot be.
      while (turn) {
        const step = Math.min(bounds.until - now(), CALL_TIMEOUT);
        const admitted = turn.then(() => true);
        const isAdmitted = await within(step, bounds.signal, admitted);
        if (isAdmitted) break;

        if (now() >= bounds.until) {
          throw new Unavailable(
            `timed out waiting for earlier calls: ${this.#cluster.endpoints.report()}`,
          );
        }
      }
      return await this.#request(undefined, bounds);
    } finally {
      leave();
    }
  }

  /**
   * @param {number | undefined} waitEnd
   * @param {Bounds} bounds
   */
  async #request(waitEnd, bounds) {
    const late = new LateAttempts();
    try {
      for (;;) {
        const { answer, sent, cluster } = await this.#cluster.call({
          until: bounds.until,
          signal: bounds.signal,
          method: "Lock",
          late,
          prepare: (server) => this.#longPoll(server, waitEnd),
          // A running wait must keep its queue position. After a denial, `abandon` releases
          // whatever a later attempt has acquired.
          settles: (it) => it.answer.done || (it.answer.queued ? it.sent : now()) >= (waitEnd ?? 0),
          onUnsure: () => (this.#mayExist = true),
          onForeign: (foreign) => {
            if (!foreign.answer.success && !foreign.answer.queued) return;
            if (!this.#undone.includes(foreign.cluster)) this.#undone.push(foreign.cluster);
            this.#undo(foreign.route, this.#key);
          },
          onOrphan: ({ route, answer: { fencingToken } }) => {
            if (this.#isOrphan(fencingToken)) this.#undo(route, { ...this.#key, fencingToken });
          },
        });

        const mayBeQueued = answer.queued || (waitEnd && !answer.done);
        if (answer.success || mayBeQueued) this.#mayExist = true;
        if (this.#undone.includes(cluster)) return undefined;
        if (answer.success) {
          [this.token, this.since, this.#version] = [
            BigInt(answer.fencingToken),
            sent,
            versionOf(answer),
          ];
        }
        if (answer.success) this.#cluster.countGrant(this.name);
        if (!answer.queued || sent >= (waitEnd ?? 0)) return answer;
      }
    } catch (error) {
      if (refusalOf(error).reason === "REQUEST_ID_FINISHED") return undefined;
      throw error;
    } finally {
      late.cancel();
    }
  }

  /** @param {Bounds & { isUnary?: boolean }} call */
  async renew(call) {
    // The request has no TTL, which would be rejected if the `ttl_ms_max` limit has been lowered
    // since the grant.
    return this.#record(await this.#callAsHolder({ ...call, method: "Renew", isPersistent: true }));
  }

  /**
   * Raises the TTL, if the cluster confirms it. `atLeastMs` never shortens a lease, so a delayed
   * duplicate is harmless.
   * @param {number} ttl
   * @param {Bounds} bounds
   */
  async extend(ttl, bounds) {
    const outcome = await this.#callAsHolder(
      { ...bounds, method: "Renew", isUnary: true },
      { atLeastMs: ttl + this.#lockDelay },
    );
    if (outcome.answer.success && this.usable(outcome.answer) >= ttl) {
      this.ttl = Math.max(this.ttl, ttl);
    }
    return this.#record(outcome);
  }

  /**
   * Makes the lease expire after its lock delay. The fencing token and the lease version keep a
   * late request from shortening another lease. If the call fails, or the lease has no version to
   * send, the lease runs for its full length. Never rejects.
   */
  async shortenToDelay() {
    const [ttlMs, until] = [Math.max(this.#lockDelay, TTL_MIN), now() + CALL_TIMEOUT];
    // An in-flight renewal can make the lease version stale. The response then contains the current
    // version.
    for (let attempt = 0; attempt < 2 && this.#version; attempt++) {
      const fields = { ttlMs, leaseVersion: String(this.#version) };
      const outcome = await this.#callAsHolder({ method: "Renew", until }, fields).catch(
        () => undefined,
      );
      if (!outcome?.answer.success || Number(outcome.answer.remainingMs) <= ttlMs) return;
      this.#record(outcome);
    }
  }

  /**
   * @param {Record<string, string>} metadata
   * @param {Bounds} bounds
   */
  async annotate(metadata, bounds) {
    const sequence = ++this.#sequence;
    return this.#callAsHolder({ ...bounds, method: "Annotate" }, { metadata, sequence });
  }

  /**
   * @param {Omit<import("./cluster.js").Call, "prepare">} call
   * @param {object} [fields]
   */
  #callAsHolder(call, fields) {
    const key = {
      resourceId: this.name,
      clientId: this.#key.clientId,
      fencingToken: String(this.token),
    };
    // Scale the timeout and backoff to the lease, so that neither a frozen server nor the pauses
    // between attempts use it up.
    const [limit, pauseMax] = [
      Math.min(timing.attemptTimeout, this.length / 6),
      Math.min(PAUSE_MAX, this.length / 20),
    ];
    return this.#cluster.call({
      ...call,
      pauseMax,
      prepare: () => ({ request: { ...key, ...fields }, limit }),
    });
  }

  /**
   * Takes the lease from a response, unless a newer lease is known. Renewals and extensions can
   * overtake each other.
   * @param {import("./server.js").Outcome} outcome
   */
  #record(outcome) {
    const { answer, sent } = outcome;
    const version = versionOf(answer);
    const isOlder = version && this.#version ? version < this.#version : sent < this.since;
    if (answer.success && !isOlder) {
      [this.since, this.#granted, this.#version] = [sent, this.usable(answer), version];
    }
    return outcome;
  }

  /**
   * Releases the lock or cancels the wait. `wasGone` in the result means that the lock had already
   * been lost, as opposed to released by an earlier attempt of this call.
   * @param {number} until
   * @param {number} [keepMs] Marks the lock done, with this retention period.
   */
  async unlock(until, keepMs) {
    this.#isOver = true;
    const { resourceId, clientId, requestId } = this.#key;
    const request = {
      resourceId,
      clientId,
      requestId,
      fencingToken: this.token ? String(this.token) : undefined,
      keepMs,
    };
    const limit = Math.min(timing.attemptTimeout, this.ttl / 3);
    let isSure = true;
    const call = this.#cluster.call({
      method: "Unlock",
      prepare: () => ({ request, limit }),
      until,
      onUnsure: () => (isSure = false),
    });
    const { success, message } = (await this.#cluster.track(call)).answer;
    return { success, message, wasGone: !success && isSure };
  }

  /**
   * Releases any grant or queue position of a claim that was never handed to a caller. If that
   * fails, they expire.
   */
  async abandon() {
    // A delayed duplicate of the Lock request may have been granted a different fencing token.
    this.token = 0n;
    if (this.#mayExist) await this.unlock(now() + CALL_TIMEOUT).catch(() => {});
  }

  /**
   * Releases an unwanted grant or queue position with a single Unlock on the connection that
   * reported it. If that fails, it expires.
   * @param {import("./server.js").Route} route
   * @param {object} request
   */
  #undo(route, request) {
    const attempt = route.server.send(route, "Unlock", request);
    this.#cluster.track(
      within(timing.attemptTimeout, undefined, attempt.outcome).finally(attempt.cancel),
    );
  }

  /**
   * Whether a grant that arrives for a canceled attempt would go unused. A fencing token above the
   * claim's own means that the original hold has ended on the servers, and that a stale attempt has
   * acquired the lock again.
   * @param {import("./wire.js").Message[string]} token
   */
  #isOrphan(token) {
    return this.#isOver
      ? String(token) !== String(this.token)
      : this.token > 0n && token > this.token;
  }

  /**
   * Builds the next long poll of a wait and its timeout. Without `waitEnd`, builds a Lock request
   * that does not wait.
   * @param {import("./cluster.js").ServerLimits} server
   * @param {number | undefined} waitEnd
   */
  #longPoll(server, waitEnd) {
    // `Object.assign` is several times faster than an object literal with more than one spread.
    /** @type {import("./wire.js").Message} */
    const request = Object.assign({}, this.#key, this.#fields, this.#scheduled?.fields());
    if (this.#marksDone) request.marksDone = true;
    if (waitEnd === undefined) return { request };
    // Never send 0, which would leave the waiter from an earlier poll in the queue.
    request.waitMs = Math.max(1, Math.min(server.waitMax, Math.ceil(waitEnd - now())));
    // The next poll must arrive before the wait expires.
    request.answerMs = Math.min(LONG_POLL_INTERVAL, Math.floor(server.waitMax / 2));
    return { request, limit: Math.min(request.waitMs, LONG_POLL_INTERVAL) + timing.attemptTimeout };
  }
}

/** @param {import("./wire.js").Message} answer */
function versionOf({ leaseVersion = 0 }) {
  return BigInt(leaseVersion);
}

/**
 * A UUID that ends in the clock's low 48 bits, because processes that are restored from one
 * snapshot draw the same random numbers.
 */
function newRequestId() {
  return (
    randomUUID().slice(0, -12) + process.hrtime.bigint().toString(16).padStart(12, "0").slice(-12)
  );
}

module.exports = { Claim };
