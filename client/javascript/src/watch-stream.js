// Reads one Watch call as its lines arrive, and keeps only the newest state of each lock for the
// consumer.
"use strict";
const { cancel } = require("./connection.js");
const { timing } = require("./timing.js");
const { onAbort, within } = require("./waiting.js");
const { MESSAGE_MAX, isFree, parse, toFailure, toLockInfo, unavailable } = require("./wire.js");

/** @typedef {import("../types.js").LockInfo} LockInfo */

class WatchStream {
  /** Why the stream has ended. */
  failure = unavailable("the server closed the watch");
  /** @type {Map<string, LockInfo>} */
  #pending = new Map();
  /**
   * Whether this server has caught up with the revision seen on the previous one. Until then, its
   * states are withheld.
   */
  #isCurrent = false;
  #known;
  /** The known locks that the initial listing has not mentioned yet. */
  #unlisted;
  #rest = "";
  #isClosed = false;
  #wake = () => {};
  #detach = () => {};
  #stream;
  #signal;

  /**
   * @param {import("node:http2").ClientHttp2Stream} stream
   * @param {object} consumer
   * @param {AbortSignal} consumer.signal
   * @param {Map<string, unknown> | undefined} consumer.known For a prefix watch: the locks that the
   *   consumer believes to be in use.
   * @param {bigint} consumer.revision The highest revision that the consumer has seen.
   */
  constructor(stream, { signal, known, revision }) {
    this.revision = revision;
    this.#stream = stream;
    this.#signal = signal;
    this.#known = known;
    this.#unlisted = new Set(known?.keys());
    stream.on("data", (text) => this.#read(String(text))).on("close", () => this.close());
    this.#detach = onAbort(signal, () => this.close());
    if (stream.destroyed) this.close();
  }

  /** The next state, or `undefined` at the end. */
  async next() {
    while (!(this.#isCurrent && this.#pending.size > 0) && !this.#isClosed) {
      const woken = new Promise((resolve) => (this.#wake = () => resolve(true)));
      if (!(await within(timing.watchSilence, this.#signal, woken))) this.close();
    }
    this.#signal.throwIfAborted();
    const [state] = this.#isCurrent ? this.#pending.values() : [];
    if (state) this.#pending.delete(state.name);
    return state;
  }

  close() {
    this.#isClosed = true;
    cancel(this.#stream);
    this.#detach();
    this.#wake();
  }

  /** @param {string} text */
  #read(text) {
    if (this.#isClosed) return;
    const lines = (this.#rest + text).split("\n");
    this.#rest = lines.pop() ?? "";
    for (const message of lines.map(parse)) {
      if (message?.error) this.failure = toFailure(message.error);
      if (!message || message.error) this.close();
      else if (!this.#isClosed) this.#merge(message);
    }
    if (this.#rest.length > MESSAGE_MAX) this.close();
    this.#wake();
  }

  /** @param {import("./wire.js").Message} message A WatchResponse. */
  #merge({ revision = 0, locks = [], complete }) {
    if (BigInt(revision) >= this.revision) {
      this.revision = BigInt(revision);
      this.#isCurrent = true;
    }
    for (const lock of locks) this.#add(toLockInfo(lock));
    if (complete) for (const resourceId of this.#unlisted) this.#add(toLockInfo({ resourceId }));
  }

  /** @param {LockInfo} state */
  #add(state) {
    this.#unlisted.delete(state.name);
    // A lock that was acquired and released while the consumer was busy is not reported at all.
    if (isFree(state) && this.#known?.has(state.name) === false) this.#pending.delete(state.name);
    else this.#pending.set(state.name, state);
  }
}

module.exports = { WatchStream };
