// Checks a server that is alone in its cluster against the client's other addresses. Servers that
// were started without seeds are separate clusters, and each would grant the same lock.
//
// Nothing here adopts a cluster ID or records a failure: cluster.js acts on the result.
"use strict";
const { timing } = require("./timing.js");
const { patiently } = require("./waiting.js");
const { NO_FORWARD } = require("./wire.js");

/** @typedef {import("./server.js").Server} Server */

class Survey {
  /**
   * Why the server must be skipped, or `undefined` if no address has reported another cluster ID
   * in time.
   * @type {Promise<string | undefined>}
   */
  conflict;
  #endpoints;
  #lockName;
  /** The addresses that need no further probe. */
  #asked;
  /** @type {Server[]} Probes use copies, so that the survey can close their connections. */
  #copies = [];
  #isOver = false;
  /** @type {(conflict: string | undefined) => void} */
  #settle = () => {};

  /**
   * @param {import("./endpoints.js").Endpoints} endpoints
   * @param {object} subject
   * @param {Server} subject.server
   * @param {string} subject.clusterId
   * @param {string} subject.lockName A lock that the client may read.
   * @param {number} connectTimeout
   */
  constructor(endpoints, { server, clusterId, lockName }, connectTimeout) {
    this.clusterId = clusterId;
    this.#endpoints = endpoints;
    this.#lockName = lockName;
    this.#asked = new Set([server.authority]);
    this.conflict = this.#run(Math.min(timing.surveyLimit, connectTimeout / 2));
  }

  /** @param {number} limit */
  async #run(limit) {
    /** @type {Promise<string | undefined>} */
    const settled = new Promise((resolve) => (this.#settle = resolve));
    this.#askAll().then(() => this.#settle(undefined));

    // A blocked event loop must not make the other servers look silent.
    const result = await patiently(
      limit,
      undefined,
      settled.then((conflict) => ({ conflict })),
    );

    this.#isOver = true;
    for (const copy of this.#copies) copy.close();
    return result?.conflict;
  }

  /** Probes each address as soon as it is known. */
  async #askAll() {
    const probes = [];
    while (!this.#isOver) {
      for (const server of this.#endpoints.servers) {
        if (this.#asked.has(server.authority)) continue;
        this.#asked.add(server.authority);
        // A dial that throws is a server that reports no ID.
        probes.push(this.#ask(server).catch(() => {}));
      }

      const unresolved = this.#endpoints.resolver.unresolved();
      if (unresolved.every(({ lookupBegan }) => lookupBegan === undefined)) break;
      await this.#endpoints.changed;
    }
    await Promise.all(probes);
  }

  /** @param {Server} original */
  async #ask(original) {
    const server = original.copy();
    this.#copies.push(server);

    const link = server.linkFor("GetLock");
    link.take();
    while (link.dialingSince !== undefined) await this.#endpoints.changed;
    const connection = !this.#isOver && link.take();
    if (!connection) return;

    // An error response has the cluster ID too.
    const request = { resourceId: this.#lockName, fencingToken: "1" };
    const attempt = server.sendUnary({ server, link, connection }, "GetLock", request, NO_FORWARD);
    const { cluster } = await attempt.outcome;
    if (!cluster || cluster === this.clusterId) return;

    this.#settle(
      `is alone in cluster ${this.clusterId}, but ${server.authority} belongs to cluster ${cluster}; start the servers as one cluster with --seeds, or list only one of them`,
    );
  }
}

module.exports = { Survey };
