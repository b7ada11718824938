// One address of an endpoint: its connections, and single attempts on them. Nothing is repeated here.
import { constants } from "node:http2";
import { isIPv6 } from "node:net";
import { now } from "./clock.js";
import { Connection } from "./connection.js";
import { Gate } from "./waiting.js";
import { MESSAGE_MAX, PORT_HINT, parse, toFailure, unavailable } from "./wire.js";

/** Half of what a server takes on one connection. */
const STREAMS_MAX = 2048;
/** For waits and watches. Servers limit the connections of one address. */
const CONNECTIONS_MAX = 16;
/** Renewals and releases on their way. With a round trip of 100 ms, that is enough for 25,000 locks of the default TTL. */
const LEASE_CALLS_MAX = 256;
/** After a failure to connect, attempts fail at once for so long: thousands of renewals must not each open a socket. */
const REDIAL_PAUSE = 50;
/** How long a refusal of `answerMs` is remembered. The server may be updated. */
const REFUSAL_MEMORY = 60_000;
/** Made once: every stream closes, and a stack trace is slow. */
const HUNG_UP = new Error("it has hung up");

/**
 * @typedef {object} Outcome
 * @property {Server} server
 * @property {number} sent A time before the request left.
 * @property {import("./wire.js").Message} answer Empty after a failure.
 * @property {import("./wire.js").Failure} [failure]
 * @property {string} [cluster] The cluster that the answer named.
 * @property {import("node:http2").ClientHttp2Stream} [lines] The body of a Watch, which its reader must close.
 */

export class Server {
  /** Why its last attempt failed. Empty if it did not. */
  trouble = "";
  /** @type {string | undefined} The cluster that it named in its last attempt. */
  cluster;
  /** Until then it is asked without `answerMs`. */
  refusesPartsUntil = 0;
  /** The longest wait that it takes: the cluster's limit `wait_ms_max`, which can be lowered. */
  waitMax = 600_000;
  #credentials;
  #address;
  /** Renew and Unlock have their own connection, so that waits cannot hold them up. */
  #pools = { leases: /** @type {Connection[]} */ ([]), others: /** @type {Connection[]} */ ([]) };
  #leaseCalls = new Gate(LEASE_CALLS_MAX);

  /**
   * @param {import("./options.js").Endpoint} endpoint
   * @param {string} address
   * @param {import("./credentials.js").Credentials} credentials
   */
  constructor(endpoint, address, credentials) {
    this.endpoint = endpoint;
    this.isV6 = isIPv6(address);
    /** Not the name: without TLS, servers refuse host names that they do not know. */
    this.authority = `${this.isV6 ? `[${address.split("%")[0]}]` : address}:${endpoint.port}`;
    this.#address = address;
    this.#credentials = credentials;
  }

  /**
   * Begins an attempt. Its `outcome` never rejects, and has no time limit: who stops waiting for it calls `cancel`.
   * @param {string} method
   * @param {object} request
   */
  send(method, request) {
    const place = method === "Renew" || method === "Unlock" ? this.#leaseCalls.enter() : undefined;
    /** @type {Connection | undefined} */
    let connection;
    /** @type {import("node:http2").ClientHttp2Stream | undefined} */
    let stream;
    let isCancelled = false;
    let sent = -Infinity;

    /** @returns {Promise<Outcome>} */
    const run = async () => {
      if (place) await place.turn;
      sent = now();
      const empty = { server: this, sent, answer: {} };
      try {
        if (isCancelled) return { ...empty, failure: unavailable("no answer in time") };
        connection = this.#connection(place ? "leases" : "others");
        if (!connection) return { ...empty, failure: { code: "resource_exhausted", message: "this client has too many open calls" } };
        if (connection.end) return { ...empty, failure: unavailable(connection.end.why) };
        stream = connection.request(this.#headers(method), JSON.stringify(request));
        return { ...empty, ...await read(stream, method) };
      } catch (error) {
        const { reason, message } = Object(Object(error).cause ?? error);
        const hint = connection?.hasConnected && !connection.isGreeted ? " (do the TLS settings of both sides fit?)" : "";
        return { ...empty, failure: unavailable(`${reason ?? message}${hint}`) };
      } finally {
        place?.leave();
      }
    };
    return {
      outcome: run(),
      sent: () => sent,
      isGreeted: () => Boolean(connection?.isGreeted),
      mayHaveArrived: () => Boolean(stream && connection?.hasConnected),
      cancel: () => {
        isCancelled = true;
        place?.leave();
        if (stream) cancel(stream);
      },
    };
  }

  /**
   * Learns from a refusal how this server wants to be asked. False if no other request would help.
   * @param {import("./wire.js").Message} request
   * @param {import("./wire.js").Failure} failure
   */
  adapt(request, { code, message }) {
    if (code !== "invalid_argument") return false;
    const allowed = Number(/wait_ms.* at most (\d+) /.exec(message)?.[1]);
    if (allowed > 0 && allowed < request.waitMs) this.waitMax = allowed;
    else if ("answerMs" in request && message.includes("answerMs")) this.refusesPartsUntil = now() + REFUSAL_MEMORY;
    else return false;
    return true;
  }

  close() {
    for (const connection of Object.values(this.#pools).flat()) connection.close("the client is closed");
  }

  /** @param {string} method */
  #headers(method) {
    const authorization = this.#credentials.authorization();
    return { ":method": "POST", ":path": `/raftlock.v1.RaftLock/${method}`, "content-type": "application/json", authorization };
  }

  /**
   * A connection with room, or one that could not be made just now. `undefined` if all are full.
   * @param {"leases" | "others"} kind
   */
  #connection(kind) {
    const known = this.#pools[kind].find(({ isOpen, streams }) => isOpen && streams < STREAMS_MAX)
      ?? this.#pools[kind].find(({ end, isGreeted }) => end && !isGreeted && now() - end.at < REDIAL_PAUSE);
    if (known) return known;
    const open = this.#pools[kind].filter(({ isOpen }) => isOpen);
    if (open.length >= CONNECTIONS_MAX) return undefined;
    const socket = this.#credentials.dial(this.endpoint, this.#address);
    const connection = new Connection(`${this.#credentials.scheme}://${this.authority}`, socket);
    this.#pools[kind] = [...open, connection];
    return connection;
  }
}

/**
 * Ends a request, unless it has ended.
 * @param {import("node:http2").ClientHttp2Stream} stream
 */
export function cancel(stream) {
  if (stream.pending) stream.destroy(); // `close` would still send it, once the connection is there
  else stream.resume().close(constants.NGHTTP2_CANCEL); // with unread data it would stay open
}

/**
 * Reads an answer. Of a Watch that has begun, it reads only the headers.
 * @param {import("node:http2").ClientHttp2Stream} stream
 * @param {string} method
 * @returns {Promise<Partial<Outcome>>}
 */
function read(stream, method) {
  return new Promise((resolve, reject) => {
    stream.on("error", reject).on("close", () => reject(HUNG_UP));
    stream.on("response", (headers) => {
      const [status, cluster] = [headers[":status"], headers["raftlock-cluster-id"]?.toString()];
      if (status === 200 && method === "Watch") {
        resolve({ cluster, lines: stream });
        return;
      }
      let text = "";
      stream.on("data", (part) => {
        text += part;
        if (text.length > MESSAGE_MAX) stream.destroy(new Error("its answer is too long"));
      });
      stream.on("end", () => {
        const answer = parse(text);
        if (answer && status === 200) resolve({ cluster, answer });
        else if (typeof answer?.code === "string") resolve({ cluster, failure: toFailure(answer) });
        else resolve({ cluster, failure: unavailable(`HTTP status ${status} without an answer of RaftLock: ${PORT_HINT}`) });
      });
    });
  });
}
