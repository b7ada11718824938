// Watches one lock, or all locks under a prefix, across reconnects and failovers.
"use strict";
const { isDeepStrictEqual } = require("./builtins.js").util;
const { now } = require("./clock.js");
const { PAUSE_MAX } = require("./cluster.js");
const { backoff, within } = require("./waiting.js");
const { WatchStream } = require("./watch-stream.js");
const { isFree, isRetryable, toError } = require("./wire.js");

/** @typedef {import("./cluster.js").Cluster} Cluster */
/** @typedef {{ resourceId: string } | { prefix: string }} Target */

/**
 * Yields each lock state that differs from the previous one, ignoring changes in the remaining
 * lease time.
 * @param {Cluster} cluster
 * @param {Target} target
 * @param {AbortSignal} signal
 * @param {typeof streamStates} states The source of the states.
 */
async function* watch(cluster, target, signal, states) {
  /**
   * What the consumer last saw. A prefix watch forgets free locks, which bounds its memory.
   * @type {Map<string, unknown>}
   */
  const known = new Map();
  const isPrefix = "prefix" in target;
  for await (const state of states(cluster, target, {
    signal,
    known: isPrefix ? known : undefined,
  })) {
    const holders = state.holders.map((holder) => ({
      ...holder,
      metadata: { ...holder.metadata },
      remaining: 0,
    }));
    const essence = { ...state, holders };
    if (isDeepStrictEqual(essence, known.get(state.name))) continue;
    if (!isPrefix || !isFree(state)) known.set(state.name, essence);
    else if (!known.delete(state.name)) continue;
    yield state;
  }
}

/**
 * Yields the states that the servers stream, and reconnects whenever a stream closes.
 * @param {Cluster} cluster
 * @param {Target} request
 * @param {{ signal: AbortSignal, known: Map<string, unknown> | undefined }} consumer
 */
async function* streamStates(cluster, request, { signal, known }) {
  let seen = { cluster: cluster.id, revision: 0n };
  for (let round = 1; ; round++) {
    const opened = await cluster.call({
      signal,
      until: Infinity,
      method: "Watch",
      prepare: () => ({ request }),
    });
    const lines = /** @type {import("node:http2").ClientHttp2Stream} */ (opened.lines);
    const stream = new WatchStream(lines, {
      signal,
      known,
      revision: opened.cluster === seen.cluster ? seen.revision : 0n,
    });
    try {
      for (let state; (state = await stream.next()); ) yield state;
    } finally {
      stream.close();
    }
    seen = { cluster: opened.cluster, revision: stream.revision };
    const { failure } = stream;
    if (!isRetryable(failure)) throw toError(cluster.endpoints.credentials.explain(failure));
    if (failure.code !== "aborted") {
      opened.route.link.reconnect(opened.route.connection);
      cluster.endpoints.failOver(opened.route.server, failure);
    }
    if (now() - opened.sent > PAUSE_MAX) round = 1;
    await within(Math.max(backoff(round, PAUSE_MAX), failure.retryDelay ?? 0), signal);
  }
}

module.exports = { streamStates, watch };
