// One server address: its connections, and single attempts on them. Retries are in cluster.js.
"use strict";
const { isIPv6 } = require("./builtins.js").net;
const { Batcher } = require("./batcher.js");
const { now } = require("./clock.js");
const { Connection, afterRead, cancel } = require("./connection.js");
const { Link } = require("./link.js");
const { Gate } = require("./waiting.js");
const {
  MESSAGE_MAX,
  PORT_HINT,
  SILENCE,
  fromException,
  parse,
  toFailure,
  unavailable,
} = require("./wire.js");

/**
 * Unary renewals and releases in flight, per connection. At a round trip of 100 ms, that is enough
 * for 25,000 locks of the default TTL.
 */
const LEASE_CALLS_MAX = 256;
/** Created once, because every stream closes and capturing a stack trace is slow. */
const HUNG_UP = new Error("connection closed by the server");

/** @typedef {{ server: Server, link: Link, connection: Connection }} Route */

/**
 * @typedef {object} Outcome
 * @property {Route} route
 * @property {number} sent A time no later than when the request was sent.
 * @property {import("./wire.js").Message} answer The response, or an empty object after a failure.
 * @property {import("./wire.js").Failure} [failure]
 * @property {string} [cluster] The cluster ID in the response.
 * @property {import("node:http2").ClientHttp2Stream} [lines] The body of a Watch, which its reader
 *   must close.
 */

/**
 * @typedef {object} Attempt
 * @property {Promise<Outcome>} outcome
 * @property {() => number} sent When the request left, or -Infinity.
 * @property {() => boolean} mayHaveArrived
 * @property {() => void} cancel
 */

/**
 * @typedef {object} Owner
 * @property {(server: Server, hasFailed: boolean) => void} onDial Called when a dial ends.
 * @property {() => boolean} distrustsSingleServer Whether a server that is alone in its cluster
 *   must reject a call.
 */

class Server {
  /** Why the last attempt on this server failed, or empty if it succeeded. */
  trouble = "";
  /** @type {string | undefined} The cluster ID that the server reported in the last attempt. */
  reportedId;
  failedAt = -Infinity;
  /**
   * The longest wait that the server accepts: the cluster's `wait_ms_max` limit, which an operator
   * can lower.
   */
  waitMax = 600_000;
  #credentials;
  #address;
  /**
   * Renew and Unlock have their own connection, so that waits cannot hold them up. These calls are
   * short and limited in number, so they queue for a stream rather than fail. Watches keep their
   * streams indefinitely, so they have their own connections too.
   */
  #links = {
    leases: this.#newLink(() => true),
    watches: this.#newLink(),
    others: this.#newLink(),
  };
  /** @type {WeakMap<Connection, Gate>} */
  #leaseCalls = new WeakMap();
  /**
   * Each connection's batchers, by method.
   * @type {WeakMap<Connection, Record<string, Batcher | undefined>>}
   */
  #batchers = new WeakMap();
  #owner;

  /**
   * @param {import("./options.js").Endpoint} endpoint
   * @param {string} address
   * @param {import("./credentials.js").Credentials} credentials
   * @param {Owner} owner
   */
  constructor(endpoint, address, credentials, owner) {
    this.#owner = owner;
    this.endpoint = endpoint;
    this.isV6 = isIPv6(address);
    /**
     * Uses the IP address, because without TLS, servers reject host names that they do not know.
     */
    this.authority = `${this.isV6 ? `[${address.split("%")[0]}]` : address}:${endpoint.port}`;
    this.#address = address;
    this.#credentials = credentials;
  }

  copy = () => new Server(this.endpoint, this.#address, this.#credentials, this.#owner);

  /** Whether the last attempt on this server timed out. */
  get hasTimedOut() {
    return this.trouble === SILENCE.message;
  }

  /** @param {string} method */
  linkFor(method) {
    if (method === "Watch") return this.#links.watches;
    return isLeaseCall(method) ? this.#links.leases : this.#links.others;
  }

  /** A route over one of the connections for acquisitions and reads, if one is known to work. */
  provenRoute() {
    const link = this.#links.others;
    const connection = link.proven;
    return connection && { server: this, link, connection };
  }

  /**
   * Starts an attempt. Its `outcome` never rejects and has no timeout, so a caller that stops
   * waiting must call `cancel`.
   * @param {Route} route
   * @param {string} method
   * @param {object} request
   * @param {(outcome: Outcome) => void} [onOrphan] The attempt succeeded after `cancel`, because
   *   other callers kept its Batch call open.
   * @returns {Attempt}
   */
  send(route, method, request, onOrphan) {
    return (
      this.#batchers.get(route.connection)?.[method]?.send(route, request, onOrphan) ??
      this.sendUnary(route, method, request)
    );
  }

  /**
   * @param {Route} route
   * @param {string} method
   * @param {object} request
   * @returns {Attempt}
   */
  sendUnary(route, method, request, headers = {}) {
    const { connection } = route;
    const place = isLeaseCall(method) ? this.#leaseCalls.get(connection)?.enter() : undefined;
    /** @type {import("node:http2").ClientHttp2Stream | undefined} */
    let stream;
    let isCancelled = false;
    let sent = -Infinity;

    /** @returns {Promise<Outcome>} */
    const run = async () => {
      if (place) await place.turn;
      sent = now();
      const empty = { route, sent, answer: {} };
      try {
        if (isCancelled) {
          return { ...empty, failure: unavailable("timed out waiting for a response") };
        }
        if (connection.end) return { ...empty, failure: unavailable(connection.end.why) };
        stream = connection.request(
          Object.assign(this.#headers(method), headers),
          JSON.stringify(request),
        );
        return { ...empty, ...(await read(stream, method)) };
      } catch (error) {
        return { ...empty, failure: fromException(error) };
      } finally {
        place?.leave();
      }
    };
    return {
      outcome: run(),
      sent: () => sent,
      mayHaveArrived: () => Boolean(stream),
      cancel: () => {
        isCancelled = true;
        place?.leave();
        if (stream) cancel(stream);
      },
    };
  }

  /**
   * Lowers `waitMax` if the server has rejected a wait as too long. Returns false if a shorter wait
   * would not help.
   * @param {import("./wire.js").Message} request
   * @param {import("./wire.js").Failure} failure
   */
  adapt(request, { code, metadata }) {
    if (code !== "invalid_argument") return false;
    const allowed = Number(metadata?.wait_ms_max);
    const isLower = allowed > 0 && allowed < request.waitMs;
    if (isLower) this.waitMax = allowed;
    return isLower;
  }

  retire() {
    for (const link of Object.values(this.#links)) link.retire();
  }

  close() {
    for (const link of Object.values(this.#links)) link.close();
  }

  /** @param {string} method */
  #headers(method) {
    const authorization = this.#credentials.authorization();
    return {
      ":method": "POST",
      ":authority": this.authority, // Node's default drops the brackets of an IPv6 address
      ":path": `/raftlock.v1.RaftLock/${method}`,
      "content-type": "application/json",
      ...(authorization && { authorization }), // Bun rejects a header whose value is undefined
      ...(this.#owner.distrustsSingleServer() && { "raftlock-no-single-server": "1" }),
    };
  }

  /** @param {(connection: Connection) => boolean} [hasRoom] */
  #newLink(hasRoom) {
    /** @type {Link} */
    const link = new Link((onChange) => this.#dial(link, onChange), hasRoom);
    return link;
  }

  /**
   * @param {Link} link
   * @param {(connection: Connection) => void} onChange
   */
  #dial(link, onChange) {
    const socket = this.#credentials.dial(this.endpoint, this.#address);
    const connection = new Connection(
      `${this.#credentials.scheme}://${this.authority}`,
      socket,
      ({ end, isGreeted, isRetired }) => {
        // If only an additional connection fails, the server may just limit their number.
        const isAdditional = link.isConnected;
        onChange(connection);
        if (end && (isGreeted || isRetired)) return;
        if (end) {
          this.trouble = end.why;
          this.reportedId = undefined;
        }
        this.#owner.onDial(this, Boolean(end) && !isAdditional);
      },
      link === this.#links.watches,
    );
    this.#leaseCalls.set(connection, new Gate(LEASE_CALLS_MAX));
    const batcher = (/** @type {string} */ method) =>
      new Batcher(connection, method, {
        headers: () => this.#headers("Batch"),
        sendUnary: (route, request) => this.sendUnary(route, method, request),
      });
    this.#batchers.set(connection, {
      Lock: batcher("Lock"),
      Renew: batcher("Renew"),
      Unlock: batcher("Unlock"),
    });
    return connection;
  }
}

/** @param {string} method */
function isLeaseCall(method) {
  return method === "Renew" || method === "Unlock";
}

/**
 * Reads a response. For a successful Watch, reads only the headers.
 * @param {import("node:http2").ClientHttp2Stream} stream
 * @param {string} method
 * @returns {Promise<Partial<Outcome>>}
 */
function read(stream, method) {
  return new Promise((resolve, reject) => {
    stream.on("error", reject).on("close", () => reject(HUNG_UP));
    stream.on("response", (headers) => {
      const status = headers[":status"];
      const cluster = headers["raftlock-cluster-id"]?.toString();
      if (status === 200 && method === "Watch") {
        resolve({ cluster, lines: stream });
        return;
      }
      let text = "";
      stream.on("data", (part) => {
        text += part;
        if (text.length > MESSAGE_MAX) {
          afterRead(() => stream.destroy(new Error("response too large")));
        }
      });
      stream.on("end", () => {
        const answer = parse(text);
        if (answer && status === 200) {
          resolve({ cluster, answer });
        } else if (typeof answer?.code === "string") {
          resolve({ cluster, failure: toFailure(answer) });
        } else {
          resolve({
            cluster,
            failure: unavailable(`not a RaftLock response (HTTP ${status}): ${PORT_HINT}`),
          });
        }
      });
    });
  });
}

module.exports = { Server };
