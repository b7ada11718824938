// One request id for one name, and the calls that belong to it: Lock, Renew, Annotate and Unlock.
"use strict";
const { randomUUID } = require("./builtins.js").crypto;
const { now } = require("./clock.js");
const { CALL_LIMIT, PAUSE_MAX, TRIES_MAX } = require("./cluster.js");
const { InvalidArgument, Unavailable } = require("./errors.js");
const { LateAttempts } = require("./late.js");
const { timing } = require("./timing.js");
const { within } = require("./waiting.js");
const { NEEDS_VERSION_3, refusalOf } = require("./wire.js");

/** A server answers a wait after so long, and keeps its place for 10 s. */
const PART = 3000;

/** @typedef {{ until: number, signal?: AbortSignal }} Bounds */

class Claim {
  /** 0 until it is granted. */
  token = 0n;
  /** When the request was sent that began the newest lease. */
  since = -Infinity;
  /** Of the newest lease. 0 before state machine version 3. */
  #version = 0n;
  /** The newest lease as the servers granted it, without the lock delay. */
  #granted;
  /** Of the last metadata update. */
  #sequence = 0;
  #lockDelay;
  #cluster;
  #fields;
  #scheduled;
  #key;
  /** The cluster may have a grant or a place for this request id. */
  #mayExist = false;
  /** An Unlock has been started. */
  #isOver = false;
  /** @type {(string | undefined)[]} The foreign clusters that got an Unlock. After a change to one of them, it could hit a grant. */
  #undone = [];

  /**
   * @param {import("./cluster.js").Cluster} cluster
   * @param {string} name
   * @param {Pick<import("./options.js").Terms, "fields" | "lockDelay" | "scheduled">} terms
   */
  constructor(cluster, name, { fields, lockDelay, scheduled }) {
    this.name = name;
    this.ttl = fields.ttlMs - lockDelay;
    this.#granted = this.ttl;
    this.#lockDelay = lockDelay;
    this.#cluster = cluster;
    this.#fields = fields;
    this.#scheduled = scheduled;
    this.#key = { resourceId: name, clientId: cluster.owner, requestId: randomUUID() };
  }

  /** Of the newest lease. Less than the TTL if another program has renewed with less. */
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
   * Asks for the lock, and returns the last answer. `undefined`: this request id is of no use any more.
   * @param {number | undefined} waitEnd Without it, this only tries.
   * @param {Bounds} bounds
   */
  async ask(waitEnd, bounds) {
    // Waits cannot be limited, because each needs its place in a queue. So in a burst a try comes first.
    const isBurst = ++this.#cluster.asking > TRIES_MAX;
    try {
      if (waitEnd === undefined || isBurst) {
        const answer = await this.#try(bounds);
        if (waitEnd === undefined || !answer || answer.success || answer.done) return answer;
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
      // In steps, because no timer is endless.
      while (turn && !await within(Math.min(bounds.until - now(), CALL_LIMIT), bounds.signal, turn.then(() => true))) {
        if (now() >= bounds.until) throw new Unavailable(`timed out waiting for earlier calls: ${this.#cluster.endpoints.report()}`);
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
          prepare: (server) => this.#part(server, waitEnd),
          adapt: (request, failure) => this.#scheduled?.adapt(request, failure) ?? false,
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
        if (answer.success || answer.queued || (waitEnd && !answer.done)) this.#mayExist = true;
        if (this.#undone.includes(cluster)) return undefined;
        if (answer.success) [this.token, this.since, this.#version] = [BigInt(answer.fencingToken), sent, versionOf(answer)];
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
    // Without a TTL: it would be refused if the limit `ttl_ms_max` was lowered since the grant.
    return this.#record(await this.#callAsHolder({ ...call, method: "Renew", isPersistent: true }, () => ({})));
  }

  /**
   * Raises the TTL, if the cluster confirms it. `atLeastMs` never shortens a lease, so a delayed duplicate is harmless.
   * @param {number} ttl
   * @param {Bounds} bounds
   */
  async extend(ttl, bounds) {
    let isKnown = true;
    /** @type {import("./cluster.js").Call["adapt"]} */
    const adapt = (request, { code, message }) => {
      const isUnknown = "atLeastMs" in request && code === "invalid_argument" && message.includes("unrecognized field name");
      isKnown &&= !isUnknown;
      return isUnknown;
    };
    const fields = () => (isKnown ? { atLeastMs: ttl + this.#lockDelay } : {});
    const outcome = await this.#callAsHolder({ ...bounds, method: "Renew", isUnary: true, adapt }, fields);
    if (outcome.answer.success && this.usable(outcome.answer) >= ttl) this.ttl = Math.max(this.ttl, ttl);
    return this.#record(outcome);
  }

  /**
   * @param {Record<string, string>} metadata
   * @param {Bounds} bounds
   */
  async annotate(metadata, bounds) {
    const sequence = ++this.#sequence;
    try {
      return await this.#callAsHolder({ ...bounds, method: "Annotate" }, () => ({ metadata, sequence }));
    } catch (error) {
      if (refusalOf(error).code !== "unimplemented") throw error;
      throw new InvalidArgument(`cannot update the metadata of ${this.name}: ${NEEDS_VERSION_3}`, { cause: refusalOf(error) });
    }
  }

  /**
   * @param {Omit<import("./cluster.js").Call, "prepare">} call
   * @param {() => object} fields
   */
  #callAsHolder(call, fields) {
    const key = { resourceId: this.name, clientId: this.#key.clientId, fencingToken: String(this.token) };
    // Neither a frozen server nor the pauses may use up the lease.
    const [limit, pauseMax] = [Math.min(timing.attemptLimit, this.length / 6), Math.min(PAUSE_MAX, this.length / 20)];
    return this.#cluster.call({ ...call, pauseMax, prepare: () => ({ request: { ...key, ...fields() }, limit }) });
  }

  /**
   * Takes the lease from a response, unless a newer lease is known. Renewals and extensions can overtake each other.
   * @param {import("./server.js").Outcome} outcome
   */
  #record(outcome) {
    const { answer, sent } = outcome;
    const version = versionOf(answer);
    const isOlder = version && this.#version ? version < this.#version : sent < this.since;
    if (answer.success && !isOlder) [this.since, this.#granted, this.#version] = [sent, this.usable(answer), version];
    return outcome;
  }

  /**
   * Ends the grant or the wait. `wasGone`: it had ended before, and not by an earlier attempt of this call.
   * @param {number} until
   * @param {number} [keepMs] The work is done, and the lock stays closed for so long.
   */
  async unlock(until, keepMs) {
    this.#isOver = true;
    const { resourceId, clientId, requestId } = this.#key;
    const request = { resourceId, clientId, requestId, fencingToken: this.token ? String(this.token) : undefined, keepMs };
    const limit = Math.min(timing.attemptLimit, this.ttl / 3);
    let isSure = true;
    const call = this.#cluster.call({ method: "Unlock", prepare: () => ({ request, limit }), until, onUnsure: () => (isSure = false) });
    const { success, message } = (await this.#cluster.track(call)).answer;
    return { success, message, wasGone: !success && isSure };
  }

  /** Takes back whatever the cluster has for a claim that no caller got. If that fails, it expires. */
  async abandon() {
    this.token = 0n; // a late copy of the Lock may have another one
    if (this.#mayExist) await this.unlock(now() + CALL_LIMIT).catch(() => {});
  }

  /**
   * Sends one Unlock to where an unwanted grant or queue position came from. If that fails, it expires.
   * @param {import("./server.js").Route} route
   * @param {object} request
   */
  #undo(route, request) {
    const attempt = route.server.send(route, "Unlock", request);
    this.#cluster.track(within(timing.attemptLimit, undefined, attempt.outcome).finally(attempt.cancel));
  }

  /**
   * Whether nobody will use a grant that arrives for a canceled attempt. A higher fencing token than the claim's own means that the
   * hold has ended on the servers, and that a stale attempt was granted again.
   * @param {import("./wire.js").Message[string]} token
   */
  #isOrphan(token) {
    return this.#isOver ? String(token) !== String(this.token) : this.token > 0n && token > this.token;
  }

  /**
   * @param {import("./cluster.js").ServerLimits} server
   * @param {number | undefined} waitEnd
   */
  #part(server, waitEnd) {
    // Several times faster than a literal with more than one spread.
    /** @type {import("./wire.js").Message} */
    const request = Object.assign({}, this.#key, this.#fields, this.#scheduled?.fields());
    if (waitEnd === undefined) return { request };
    // Never 0: that would not end the wait of an earlier part.
    request.waitMs = Math.max(1, Math.min(server.waitMax, Math.ceil(waitEnd - now())));
    if (now() < server.refusesPartsUntil) return { request, limit: request.waitMs + timing.attemptLimit };
    // The next part must come before the wait ends.
    request.answerMs = Math.min(PART, Math.floor(server.waitMax / 2));
    return { request, limit: Math.min(request.waitMs, PART) + timing.attemptLimit };
  }
}

/** @param {import("./wire.js").Message} answer */
function versionOf({ leaseVersion = 0 }) {
  return BigInt(leaseVersion);
}

module.exports = { Claim };
