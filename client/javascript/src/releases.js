// The releases that are in flight: `close` waits for all of them, and an acquire waits for the
// background releases of its names.
"use strict";
const { CALL_TIMEOUT } = require("./cluster.js");
const { within } = require("./waiting.js");

/**
 * Beyond this many, callers wait for their own release, so that a slow cluster slows the
 * application down and memory stays bounded.
 */
const BACKGROUND_MAX = 1024;

class Releases {
  /**
   * The pending background releases by lock name. A shared lock can have several.
   * @type {Map<string, Set<Promise<unknown>>>}
   */
  #background = new Map();
  #count = 0;
  #cluster;

  /** @param {import("./cluster.js").Cluster} cluster */
  constructor(cluster) {
    this.#cluster = cluster;
  }

  /**
   * @template T
   * @param {Promise<T>} release
   */
  add(release) {
    return this.#cluster.track(release);
  }

  /**
   * Resolves immediately, unless too many releases are pending.
   * @param {string[]} names
   * @param {Promise<unknown>} release Never rejects.
   * @returns {Promise<undefined>}
   */
  async addBackground(names, release) {
    /** @type {Promise<void>} */
    const ended = this.add(release).then(() => {
      this.#count--;
      for (const name of names) {
        const pending = this.#background.get(name);
        pending?.delete(ended);
        if (pending?.size === 0) this.#background.delete(name);
      }
    });
    for (const name of names) {
      this.#background.set(name, (this.#background.get(name) ?? new Set()).add(ended));
    }
    if (++this.#count > BACKGROUND_MAX) await ended;
    return undefined;
  }

  /**
   * Waits for the pending background releases of these names, each of which gives up after
   * `CALL_TIMEOUT`. `undefined` if there are none.
   * @param {string[]} names
   * @param {AbortSignal} signal
   */
  after(names, signal) {
    const pending =
      this.#count === 0 ? [] : names.flatMap((name) => [...(this.#background.get(name) ?? [])]);
    return pending.length === 0
      ? undefined
      : within(2 * CALL_TIMEOUT, signal, Promise.all(pending));
  }
}

module.exports = { BACKGROUND_MAX, Releases };
