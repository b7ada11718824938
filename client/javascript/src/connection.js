// One HTTP/2 connection. It ends itself when its server is silent, or when nobody uses it.
import { connect } from "node:http2";
import { now } from "./clock.js";

/** Silence is counted in ticks of this length, not in time: a blocked event loop must not look like a dead server. */
const TICK = 1000;
/** A ping goes out at the first silent tick, so it has three seconds. */
const SILENT_TICKS_MAX = 4;
/** Routers forget idle connections without a word. */
const IDLE_TICKS_MAX = 60;
/** In MB. Node's default of 10 is too little for thousands of requests with metadata. */
const MEMORY_MAX = 64;

export class Connection {
  /** How many requests are open. */
  streams = 0;
  /** The socket was open, so requests may have arrived. */
  hasConnected = false;
  /** The server has spoken. */
  isGreeted = false;
  /** @type {{ at: number, why: string } | undefined} */
  end;
  #session;
  #socket;
  #silentTicks = 0;
  #idleTicks = 0;
  #ticker = setInterval(() => this.#tick(), TICK).unref();

  /**
   * @param {string} origin
   * @param {import("node:net").Socket} socket
   */
  constructor(origin, socket) {
    this.#socket = socket;
    this.#session = connect(origin, { createConnection: () => socket, maxSessionMemory: MEMORY_MAX, settings: { enablePush: false } })
      .on("connect", () => (this.hasConnected = true))
      .on("remoteSettings", this.#heard)
      .on("error", (error) => this.close(error.reason ?? error.message))
      .on("close", () => this.close("it has hung up"));
    // Each call has a timer, which keeps the process alive. A connection alone does not.
    socket.unref();
  }

  get isOpen() {
    return !this.#session.closed && !this.#session.destroyed;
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

  /** @param {string} why */
  close(why) {
    if (this.end) return;
    this.end = { at: now(), why };
    clearInterval(this.#ticker);
    this.#session.destroy(new Error(why));
    this.#socket.destroy(); // the session would wait for a frozen server to read
  }

  #heard = () => {
    this.isGreeted = true;
    this.#silentTicks = 0;
  };

  #tick() {
    const isIdle = this.#idleTicks++ > 0 && this.streams === 0 && this.#silentTicks === 0;
    if (isIdle) {
      if (this.#idleTicks > IDLE_TICKS_MAX) this.close("it was idle");
    } else if (++this.#silentTicks >= SILENT_TICKS_MAX) {
      this.close("it does not answer");
    } else if (this.#silentTicks === 1 && this.isOpen && this.isGreeted) {
      this.#session.ping((error) => error ?? this.#heard());
    }
  }
}
