// Looks up the endpoints' DNS names in the background. It chooses no server: endpoints.js turns the
// addresses into servers.
"use strict";
const { crypto, dns } = require("./builtins.js");
const { isIP } = require("./builtins.js").net;
const { now } = require("./clock.js");

/** A cluster has at most nine voters, each with an IPv4 and an IPv6 address. */
const ADDRESSES_MAX = 18;
/** Names are looked up again after failures, but not more often than this. */
const LOOKUP_INTERVAL = 1000;
/**
 * How long a call waits for its first address. A dead name server costs 5 s for each search domain.
 */
const LOOKUP_LIMIT = 30_000;

/**
 * @typedef {object} Entry
 * @property {import("./options.js").Endpoint} endpoint
 * @property {import("./server.js").Server[]} servers
 * @property {string} trouble
 * @property {number} lookupDue
 * @property {number} [lookupBegan] Set while a lookup is running.
 */

/**
 * @typedef {object} Listener
 * @property {(entry: Entry, addresses: string[]) => void} found Called when a lookup succeeds.
 * @property {() => void} ended Called after every lookup.
 */

class Resolver {
  /** @type {Entry[]} One entry per endpoint, including those that are IP addresses. */
  entries;
  #listener;

  /**
   * @param {import("./options.js").Endpoint[]} endpoints
   * @param {Listener} listener
   */
  constructor(endpoints, listener) {
    this.#listener = listener;
    this.entries = endpoints.map((endpoint) => ({
      endpoint,
      servers: [],
      trouble: "DNS lookup pending",
      lookupDue: 0,
    }));

    const hasNames = endpoints.some(({ host }) => !isIP(host));
    if (hasNames) startThreadPool();
  }

  /** Resolves the DNS names in the background. The known addresses are used meanwhile. */
  refresh() {
    for (const entry of this.entries) {
      const isRunning = entry.lookupBegan !== undefined;
      if (isRunning || now() < entry.lookupDue || isIP(entry.endpoint.host)) continue;

      entry.lookupBegan = now();
      dns
        .lookup(entry.endpoint.host, { all: true })
        .then((found) => {
          // A hosts file can list an address twice.
          const addresses = new Set(found.map(({ address }) => address));
          this.#listener.found(entry, [...addresses].slice(0, ADDRESSES_MAX));
        })
        .catch((error) => (entry.trouble = error.message))
        .finally(() => {
          entry.lookupBegan = undefined;
          entry.lookupDue = now() + LOOKUP_INTERVAL;
          this.#listener.ended();
        });
    }
  }

  /** Whether the first lookup of some name is running. */
  get isResolving() {
    return this.entries.some(
      ({ lookupDue, lookupBegan = -Infinity }) =>
        lookupDue === 0 && now() < lookupBegan + LOOKUP_LIMIT,
    );
  }

  /**
   * Whether a lookup that was running at the time `began` is still running.
   * @param {number} began
   */
  isLookingSince(began) {
    return this.entries.some(({ lookupBegan = Infinity }) => lookupBegan <= began);
  }

  /** The entries that have no address. */
  unresolved() {
    return this.entries.filter(({ servers }) => servers.length === 0);
  }
}

/**
 * Starts the thread pool that lookups run on. Node starts the pool at its first use, and aborts the
 * process if that fails. The first lookup may come much later, when the process is at its thread
 * limit. Any asynchronous crypto call uses the pool, and needs no permission.
 */
function startThreadPool() {
  crypto.randomBytes(1, () => {});
}

module.exports = { LOOKUP_LIMIT, Resolver };
