// One request id for one name, and the calls that belong to it: Lock, Renew and Unlock.
import { randomUUID } from "node:crypto";
import { now } from "./clock.js";
import { ATTEMPT_LIMIT, CALL_LIMIT, PAUSE_MAX, TRIES_MAX } from "./cluster.js";
import { Unavailable } from "./errors.js";
import { LateAttempts } from "./late.js";
import { within } from "./waiting.js";
import { refusalOf } from "./wire.js";

/** A server answers a wait after so long, and keeps its place for 10 s. */
const PART = 3000;

/** @typedef {{ until: number, signal?: AbortSignal }} Bounds */

export class Claim {
  /** 0 until it is granted. */
  token = 0n;
  /** When the request was sent that began the newest lease. */
  since = -Infinity;
  #cluster;
  #fields;
  #scheduled;
  #key;
  /** The cluster may have a grant or a place for this request id. */
  #mayExist = false;
  /** @type {(string | undefined)[]} The foreign clusters that got an Unlock. After a change to one of them, it could hit a grant. */
  #undone = [];

  /**
   * @param {import("./cluster.js").Cluster} cluster
   * @param {string} name
   * @param {Pick<import("./options.js").Terms, "fields" | "scheduled">} terms
   */
  constructor(cluster, name, { fields, scheduled }) {
    this.name = name;
    this.ttl = fields.ttlMs;
    /** Of the newest lease. Less than the TTL if another program has renewed with less. */
    this.length = this.ttl;
    this.#cluster = cluster;
    this.#fields = fields;
    this.#scheduled = scheduled;
    this.#key = { resourceId: name, clientId: cluster.owner, requestId: randomUUID() };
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
      while (!await within(Math.min(bounds.until - now(), CALL_LIMIT), bounds.signal, turn.then(() => true))) {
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
          ...bounds,
          method: "Lock",
          late,
          prepare: (server) => this.#part(server, waitEnd),
          adapt: (request, failure) => this.#scheduled?.adapt(request, failure) ?? false,
          onUnsure: () => (this.#mayExist = true),
          onForeign: (foreign) => {
            if (!foreign.answer.success && !foreign.answer.queued) return;
            if (!this.#undone.includes(foreign.cluster)) this.#undone.push(foreign.cluster);
            const attempt = foreign.route.server.send(foreign.route, "Unlock", this.#key);
            this.#cluster.track(within(ATTEMPT_LIMIT, undefined, attempt.outcome).finally(attempt.cancel));
          },
        });
        if (answer.success || answer.queued || (waitEnd && !answer.done)) this.#mayExist = true;
        if (this.#undone.includes(cluster)) return undefined;
        if (answer.success) [this.token, this.since] = [BigInt(answer.fencingToken), sent];
        if (!answer.queued || sent >= (waitEnd ?? 0)) return answer;
      }
    } catch (error) {
      if (refusalOf(error).reason === "REQUEST_ID_FINISHED") return undefined;
      throw error;
    } finally {
      late.cancel();
    }
  }

  /** @param {Bounds} bounds */
  async renew({ until, signal }) {
    // Without a TTL: it would be refused if the limit `ttl_ms_max` was lowered since the grant.
    const request = { resourceId: this.name, clientId: this.#key.clientId, fencingToken: String(this.token) };
    // Neither a frozen server nor the pauses may use up the lease.
    const [limit, pauseMax] = [Math.min(ATTEMPT_LIMIT, this.length / 6), Math.min(PAUSE_MAX, this.length / 20)];
    const outcome = await this.#cluster.call({ method: "Renew", prepare: () => ({ request, limit }), until, signal, pauseMax });
    if (outcome.answer.success) [this.since, this.length] = [outcome.sent, Math.min(this.ttl, Number(outcome.answer.remainingMs) || 0)];
    return outcome;
  }

  /**
   * Ends the grant or the wait. `wasGone`: it had ended before, and not by an earlier attempt of this call.
   * @param {number} until
   * @param {number} [keepMs] The work is done, and the lock stays closed for so long.
   */
  async unlock(until, keepMs) {
    const request = { ...this.#key, fencingToken: this.token ? String(this.token) : undefined, keepMs };
    const limit = Math.min(ATTEMPT_LIMIT, this.ttl / 3);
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
   * @param {import("./server.js").Server} server
   * @param {number | undefined} waitEnd
   */
  #part(server, waitEnd) {
    const request = { ...this.#key, ...this.#fields, ...this.#scheduled?.fields() };
    if (waitEnd === undefined) return { request };
    // Never 0: that would not end the wait of an earlier part.
    const waitMs = Math.max(1, Math.min(server.waitMax, Math.ceil(waitEnd - now())));
    if (now() < server.refusesPartsUntil) return { request: { ...request, waitMs }, limit: waitMs + ATTEMPT_LIMIT };
    // The next part must come before the wait ends.
    const answerMs = Math.min(PART, Math.floor(server.waitMax / 2));
    return { request: { ...request, waitMs, answerMs }, limit: Math.min(waitMs, PART) + ATTEMPT_LIMIT };
  }
}
