// Repeats a call until a server of the client's cluster answers it.
import { now } from "./clock.js";
import { Endpoints } from "./endpoints.js";
import { Unavailable } from "./errors.js";
import { Gate, backoff, within } from "./waiting.js";
import { PORT_HINT, isPassing, isRefusal, toError, unavailable } from "./wire.js";

/** How long one server has for an answer that needs no wait. */
export const ATTEMPT_LIMIT = 2000;
/** How long a call without a wait looks for a server. That is enough for an election. */
export const CALL_LIMIT = 5000;
/** The longest pause between rounds. When a server stops, its waiters keep their places for two seconds. */
export const PAUSE_MAX = 1000;
/** So many tries are under way. At slow servers, thousands would time out, be repeated, and leave no time for renewals. */
export const TRIES_MAX = 128;
/** Attempts of one renewal that stay open. Four times a sixth of the TTL is more than is left of the lease. */
const LATE_ATTEMPTS_MAX = 4;
/** After RATE_LIMITED from a server that names no time. */
const RATE_PAUSE = 200;

/** @typedef {import("./server.js").Server} Server */
/** @typedef {import("./server.js").Outcome} Outcome */
/** @typedef {ReturnType<Server["send"]>} Attempt */

/**
 * @typedef {object} Call
 * @property {"Lock" | "Renew" | "Unlock" | "GetLock" | "Watch"} method
 * @property {(server: Server) => { request: object, limit?: number }} prepare Makes each attempt.
 * @property {number} until When the call fails with `Unavailable`.
 * @property {AbortSignal} [signal]
 * @property {number} [pauseMax]
 * @property {() => void} [onUnsure] An attempt may have had an effect that the result does not show.
 * @property {(outcome: Outcome) => void} [onForeign] A server of another cluster has executed an attempt.
 */

export class Cluster {
  /** @type {string | undefined} The first answer sets it. */
  id;
  /** How many names are asked or waited for. */
  asking = 0;
  /** For each Lock without a wait. */
  tries = new Gate(TRIES_MAX);
  /** While a lock is held, the client does not change to another cluster. */
  #holdsLocks;
  /** @type {Set<Promise<unknown>>} */
  #tasks = new Set();

  /**
   * @param {import("./options.js").Settings} settings
   * @param {() => boolean} holdsLocks
   */
  constructor(settings, holdsLocks) {
    this.endpoints = new Endpoints(settings);
    this.owner = settings.owner;
    this.#holdsLocks = holdsLocks;
  }

  /**
   * Rejects with a server's refusal, `Unavailable`, or the reason of the signal.
   * Renew is special: no refusal ends it, and an attempt that is over its limit still counts if it is answered.
   * @param {Call} call
   * @returns {Promise<Outcome>}
   */
  async call(call) {
    const { method, signal, until, pauseMax = PAUSE_MAX } = call;
    const [{ endpoints }, began] = [this, now()];
    const late = new LateAttempts();
    /** @type {Server | undefined} Where only this call goes next. */
    let aside;
    let busy;
    try {
      for (let tries = 1; ; tries++) {
        signal?.throwIfAborted();
        if (!this.id) endpoints.refresh();
        const server = aside ?? endpoints.current;
        const rounds = tries / (endpoints.servers.length || 1);
        let pause = Number.isInteger(rounds) ? backoff(rounds, pauseMax) : 0;
        aside = undefined;
        if (server) {
          const { request, limit = ATTEMPT_LIMIT } = call.prepare(server);
          const outcome = await this.#attempt(call, { server, request, limit: Math.min(limit, until - now()) }, late);
          const { failure } = outcome;
          if (!failure) return outcome;
          if (server.adapt(request, failure)) {
            aside = server;
            continue;
          }
          if (!isPassing(failure) && method !== "Renew") throw toError(failure);
          pause = Math.max(pause, failure.retryDelay ?? 0);
          if (failure.reason === "RATE_LIMITED") {
            pause = Math.max(pause, failure.retryDelay || RATE_PAUSE);
            if (now() + pause >= until) throw toError(failure);
          } else if (failure.reason === "QUEUE_BUSY" || failure.reason === "TOO_MANY_WATCHES") {
            busy = endpoints.current;
            aside = endpoints.after(server);
          } else {
            endpoints.leave(server);
            // Back at the busy server, this call would never reach those after the failed one.
            if (endpoints.current === busy) aside = endpoints.after(server);
          }
        }
        // A client that never reached a server has wrong settings, most likely. It must not wait for ever.
        const end = this.id || rounds < 1 ? until : Math.min(until, began + CALL_LIMIT);
        const answered = pause > 0 && await within(Math.min(pause, end - now()), signal, ...late.answers());
        if (answered) return answered;
        if (now() >= end - 1) throw new Unavailable(`no server answered: ${endpoints.report()}`);
      }
    } finally {
      late.cancel();
    }
  }

  /**
   * Keeps the connections open until `task` has ended.
   * @template T
   * @param {Promise<T>} task
   */
  async track(task) {
    this.#tasks.add(task);
    try {
      return await task;
    } finally {
      this.#tasks.delete(task);
    }
  }

  /** Closes the connections after the last task. */
  async close() {
    while (this.#tasks.size > 0) await Promise.allSettled(this.#tasks);
    for (const server of this.endpoints.servers) server.close();
  }

  /**
   * The outcome of one more attempt, or an answer to an earlier one.
   * @param {Call} call
   * @param {{ server: Server, request: object, limit: number }} what
   * @param {LateAttempts} late
   * @returns {Promise<Outcome>}
   */
  async #attempt(call, { server, request, limit }, late) {
    const attempt = server.send(call.method, request);
    let isOver = false;
    const own = attempt.outcome.then((outcome) => (isOver && outcome.failure ? outcome : this.#judge(outcome, call)));
    /** @type {Outcome | undefined} */
    let outcome;
    let isAnswered = false;
    try {
      const first = own.finally(() => (isAnswered = true));
      outcome = await within(Math.min(limit, ATTEMPT_LIMIT), call.signal, first, ...late.answers());
      // The limit counts from the attempt's turn. Else, in a burst, requests would be cancelled just after they have left.
      const rest = Math.min(attempt.sent() + limit, call.until) - now();
      // Only a server that has spoken gets more time.
      if (!outcome && rest > 0 && attempt.isGreeted()) outcome = await within(rest, call.signal, first, ...late.answers());
      return outcome ?? this.#judge({ server, sent: 0, answer: {}, failure: unavailable("no answer in time") }, call);
    } finally {
      isOver = true;
      if (call.method === "Renew" && !isAnswered) late.add(attempt, own);
      else if (!outcome || outcome.failure) attempt.cancel();
      if ((!outcome || (outcome.failure && !isRefusal(outcome.failure))) && attempt.mayHaveArrived()) call.onUnsure?.();
    }
  }

  /**
   * Notes how a server did, and turns an answer of another cluster into a failure.
   * @param {Outcome} outcome
   * @param {Call} call
   * @returns {Outcome}
   */
  #judge(outcome, call) {
    const { server, cluster, failure } = outcome;
    server.cluster = cluster;
    if (cluster && cluster !== this.id && (!this.id || (!this.#holdsLocks() && this.endpoints.agreeOn(cluster)))) this.id = cluster;
    if (cluster ? cluster === this.id : failure) {
      server.trouble = failure?.message ?? "";
      return outcome;
    }
    server.trouble = cluster ? `it belongs to cluster ${cluster}, not to ${this.id}` : `it is no RaftLock server: ${PORT_HINT}`;
    if (!failure) call.onForeign?.(outcome);
    return { ...outcome, answer: {}, failure: unavailable(server.trouble) };
  }
}

/** The attempts of a renewal that are over their limit, and still open. */
class LateAttempts {
  /** @type {{ attempt: Attempt, answer: Promise<Outcome> }[]} */
  #open = [];

  /**
   * @param {Attempt} attempt
   * @param {Promise<Outcome>} outcome
   */
  add(attempt, outcome) {
    /** @type {Promise<Outcome>} */
    const answer = new Promise((resolve) => outcome.then((late) => late.failure ?? resolve(late)));
    if (this.#open.push({ attempt, answer }) > LATE_ATTEMPTS_MAX) this.#open.shift()?.attempt.cancel();
  }

  /** Those that fail never resolve. */
  answers() {
    return this.#open.map(({ answer }) => answer);
  }

  cancel() {
    for (const { attempt } of this.#open) attempt.cancel();
  }
}
