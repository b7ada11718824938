// One HTTP/2 connection. It closes itself when its server stops responding, or when it is idle. A
// retired connection closes only after its last request, because canceling a Lock call would lose
// its queue position.
"use strict";
const { connect, constants } = require("./builtins.js").http2;
const { now } = require("./clock.js");
const { timing } = require("./timing.js");

/**
 * Silence is counted in ticks of this length, not in time: a blocked event loop must not look like
 * a dead server.
 */
const TICK = 1000;
/**
 * The connection fails after this many silent ticks. A ping is sent at the first, so the server has
 * three seconds to respond.
 */
const SILENT_TICKS_MAX = 4;
/**
 * A watch connection times out sooner, because closing it cancels no waiter. Its ping uses the
 * probe timeout, split into steps so that a blocked event loop consumes only one.
 */
const PING_STEPS = 5;
/** An idle connection is closed after this many ticks, because routers may drop it silently. */
const IDLE_TICKS_MAX = 60;
/**
 * The HTTP/2 session's memory limit in MB. Node's default of 10 is too low for thousands of
 * requests with metadata.
 */
const MEMORY_MAX = 64;
/** Half the number of concurrent streams that a server allows on one connection. */
const STREAMS_MAX = 2048;
/**
 * The share of the peer's stream limit that calls may use. The rest is for health probes and for
 * Batch calls that are not sent yet: a request beyond the limit queues, which looks like a silent
 * server.
 */
const STREAMS_SHARE = 0.9;

class Connection {
  /** How many requests are open. */
  streams = 0;
  /** The peer's SETTINGS_MAX_CONCURRENT_STREAMS. A proxy allows far fewer than a server. */
  peerStreamsMax = Infinity;
  /** How many Lock operations are queued for a Batch call, or in one. */
  batchedLocks = 0;
  /** After the server has rejected Batch, only unary calls are sent until this time. */
  refusesBatchUntil = -Infinity;
  began = now();
  /** Whether the server has sent its first HTTP/2 frame, which establishes the connection. */
  isGreeted = false;
  /** A server of the client's cluster has responded, if only with an error. */
  hasResponded = false;
  /** Whether the server has responded without an error. */
  hasServed = false;
  isRetired = false;
  /** @type {{ why: string } | undefined} */
  end;
  #hasConnected = false;
  #isForWatches;
  /** The duration of the last ping, or at first of the handshakes. */
  #roundTrip = 0;
  #onChange;
  #session;
  #socket;
  #silentTicks = 0;
  #idleTicks = 0;
  #ticker = setInterval(() => this.#tick(), TICK).unref();

  /**
   * @param {string} origin
   * @param {import("node:net").Socket} socket
   * @param {(connection: Connection) => void} onChange Called when the connection is established,
   *   and when it closes.
   * @param {boolean} isForWatches
   */
  constructor(origin, socket, onChange, isForWatches) {
    this.#isForWatches = isForWatches;
    this.#onChange = onChange;
    this.#socket = socket;
    this.#session = connect(origin, {
      createConnection: () => socket,
      maxSessionMemory: MEMORY_MAX,
      settings: { enablePush: false },
    })
      .on("connect", () => (this.#hasConnected = true))
      .on("remoteSettings", ({ maxConcurrentStreams = Infinity }) => {
        this.peerStreamsMax = maxConcurrentStreams;
        this.#heard();
      })
      .on("error", (error) => this.#fail(error.reason ?? error.message))
      .on("close", () => this.#fail("connection closed by the server"));
    // Each call has a timer, which keeps the process alive. A connection alone does not.
    socket.unref();
  }

  get isOpen() {
    return !this.end && !this.#session.closed && !this.#session.destroyed;
  }

  /**
   * Whether another call fits. Batched Lock operations count too, because each needs a stream if
   * the server turns out not to know Batch.
   */
  get hasRoom() {
    const share = Math.max(1, Math.floor(this.peerStreamsMax * STREAMS_SHARE));
    return this.streams < Math.min(share, STREAMS_MAX) && this.batchedLocks < STREAMS_MAX;
  }

  /** Whether the TCP connect is pending. The TLS and HTTP/2 handshakes follow it. */
  get isConnecting() {
    return this.#socket.connecting;
  }

  /**
   * @param {import("node:http2").OutgoingHttpHeaders} headers
   * @param {string} body
   */
  request(headers, body) {
    const stream = this.#session.request(headers);
    this.streams++;
    this.#idleTicks = 0;
    stream.on("response", this.#heard).on("close", () => this.streams--);
    stream.on("error", (error) => {
      // The connection has used all its stream ids. The next call opens a new one.
      if (Object(error).code === "ERR_HTTP2_OUT_OF_STREAMS") this.#session.close();
    });
    stream.setEncoding("utf8").end(body);
    return stream;
  }

  retire() {
    this.isRetired = true;
    if (!this.isGreeted) this.close("another connection was established first");
  }

  /** @param {string} why */
  close(why) {
    if (this.end) return;
    this.end = { why };
    clearInterval(this.#ticker);
    afterRead(() => {
      this.#session.destroy(new Error(why));
      this.#socket.destroy(); // the session would wait for a frozen server to read
    });
    this.#onChange(this);
  }

  /** @param {string} why */
  #fail(why) {
    const hint =
      "check the client and server TLS settings; a proxy must support HTTP/2 and have a healthy backend";
    this.close(this.#hasConnected && !this.isGreeted ? `${why} (${hint})` : why);
  }

  #heard = () => {
    this.#silentTicks = 0;
    if (this.isGreeted || this.end) return;
    this.isGreeted = true;
    this.#roundTrip = now() - this.began;
    this.#onChange(this);
  };

  #tick() {
    const hasNoNewRequest = this.#idleTicks > 0;
    this.#idleTicks++;
    const isResponsive = this.isGreeted && this.#silentTicks === 0;
    const isIdle = hasNoNewRequest && this.streams === 0 && isResponsive;

    if (this.streams === 0 && (this.isRetired || !this.isOpen)) {
      this.close("connection replaced");
    } else if (!this.isOpen) {
      // After a GOAWAY, Node sends no pings, so silence does not indicate a failure. The open
      // requests have their own timeouts.
    } else if (isIdle) {
      if (this.#idleTicks > IDLE_TICKS_MAX) this.close("idle connection closed");
    } else if (++this.#silentTicks >= SILENT_TICKS_MAX) {
      this.#fail("server is not responding");
    } else if (this.#silentTicks === 1 && this.isGreeted) {
      this.#ping();
    }
  }

  async #ping() {
    const bytesRead = this.#socket.bytesRead;
    let hasResponded = false;
    this.#session.ping((error, duration) => {
      if (error) return;
      hasResponded = true;
      this.#roundTrip = duration;
      this.#heard();
    });
    if (!this.#isForWatches) return;

    const timeout = Math.max(timing.probeTimeoutMin, 3 * this.#roundTrip);
    for (let step = 0; step < PING_STEPS; step++) {
      await new Promise((resolve) => setTimeout(resolve, timeout / PING_STEPS).unref());
      // On a slow link, the response may be queued behind a long listing.
      const isReceiving = this.#socket.bytesRead > bytesRead;
      if (hasResponded || isReceiving || !this.isOpen) return;
    }
    this.#fail("server is not responding");
  }
}

/**
 * Cancels a request if it is still open.
 * @param {import("node:http2").ClientHttp2Stream} stream
 */
function cancel(stream) {
  if (stream.pending) {
    stream.destroy(); // `close` would still send the request once the connection is established
  } else {
    // A stream with unread data would stay open.
    afterRead(() => stream.resume().close(constants.NGHTTP2_CANCEL));
  }
}

/**
 * Defers `action` until Node's HTTP/2 callback has returned. Code that follows an `await` of a
 * response runs inside that callback, and resetting a stream there frees memory that nghttp2 still
 * uses, which corrupts the heap on Node 20.
 * @param {() => void} action
 */
function afterRead(action) {
  setImmediate(action);
}

module.exports = { Connection, afterRead, cancel };
