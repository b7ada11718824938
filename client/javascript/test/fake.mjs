// A fake server with scripted responses, and other helpers shared by the tests.
import { execFile } from "node:child_process";
import { EventEmitter, once } from "node:events";
import { createServer } from "node:http2";
import { Server } from "node:net";
import { promisify } from "node:util";
import { Client } from "raftlock";
import { timing } from "../src/timing.js";

// Tests must not pick up settings from the environment.
for (const name of Object.keys(process.env)) {
  if (name.startsWith("RAFTLOCK_")) delete process.env[name];
}

/** The production timeouts, which failover tests restore. Other tests count calls, so even a long stall must not cause a retry. */
export const REAL_TIMING = { ...timing };
Object.assign(timing, { probeTimeoutMin: 8000, staggerDelay: 8000, attemptTimeout: 8000 });
/** A timeout that only a failing test reaches. */
export const LONG = 60_000;
/** Leaves a stalled machine more than six seconds for a renewal. */
export const SHORT_TTL = 12_000;

/** A fencing token that is too large for a `number`. */
export const TOKEN = 2n ** 63n + 1n;
export const GRANT = { success: true, fencingToken: String(TOKEN), remainingMs: "86400000" };
export const BUSY = { success: false, holder: "ann", message: "Lock not acquired" };
export const NEVER = new Promise(() => {});
export const GONE = { success: false, message: "it is free" };
/** A script returns this to break the connection instead of responding. */
export const HANG_UP = {};
/** A Batch script returns this if the test writes the response to the stream itself. */
export const RAW = {};
/** The response of a proxy that blocks Batch. */
export const NO_BATCH = { status: 404, body: { code: "unimplemented", message: "no such method" } };
/** Test options. The tests in a file mostly wait, so they run concurrently. */
export const TOGETHER = { concurrency: true, timeout: LONG };

/** @typedef {Record<string, any>} Json */
/** @typedef {{ after: (hook: () => unknown) => void }} Test */

/**
 * @param {Test} test
 * @param {Record<string, (request: Json, count: number) => any>} script A handler per method. Returning `undefined` means success, and an
 *   array is the lines of a Watch. A GetLock with a fencing token counts as the method `probe`. The operations of a Batch go to the
 *   handlers of their own methods, unless the `Batch` handler returns an HTTP error `{ status, body }` or `RAW`.
 * @param {import("node:http2").Settings} settings
 */
export async function fake(test, script = {}, cluster = "ours", settings = {}) {
  const events = new EventEmitter();
  const state = {
    cluster,
    endpoint: "",
    /** Whether the server is the only member of its cluster. */
    isAlone: false,
    connections: 0,
    /** @type {Record<string, Json[]>} The requests so far, with `at`, `headers`, `stream` and `session`. */
    calls: {
      Lock: [],
      Renew: [],
      Unlock: [],
      GetLock: [],
      Watch: [],
      Annotate: [],
      ListLocks: [],
      Revoke: [],
      probe: [],
      Batch: [],
      rejected: [],
    },
    /** Waits for a request. */
    async called(/** @type {string} */ method, count = 1) {
      while (state.calls[method].length < count) await once(events, method);
      return state.calls[method][count - 1];
    },
  };
  /**
   * @param {string} method
   * @param {Json} request
   */
  async function execute(method, request) {
    const count = state.calls[method].push(request);
    events.emit(method);
    const answer = await script[method]?.(request, count);
    if (answer === HANG_UP) request.stream.session?.destroy();
    return answer;
  }

  /** @param {Json} batch */
  async function serveBatch(batch) {
    const { operations, at, headers, stream, session } = batch;
    const own = await execute("Batch", batch);
    if (own?.status) respond(stream, own.status)?.end(JSON.stringify(own.body));
    if (own) return;
    await Promise.all(
      operations.map(async (/** @type {Json} */ operation, /** @type {number} */ index) => {
        const [[member, request]] = Object.entries(operation);
        const answer =
          (await execute(member[0].toUpperCase() + member.slice(1), {
            ...request,
            at,
            headers,
            stream,
            session,
          })) ?? GRANT;
        const result = answer.code ? { error: toBatchError(answer) } : { [member]: answer };
        respond(stream, 200)?.write(
          `${JSON.stringify({ results: [{ index: index || undefined, ...result }] })}\n`,
        );
      }),
    );
    respond(stream, 200)?.end();
  }

  /**
   * Sends the headers once. Returns the stream, unless it is closed.
   * @param {import("node:http2").ServerHttp2Stream} stream
   * @param {number} status
   */
  function respond(stream, status) {
    if (stream.destroyed || stream.closed) return undefined;
    if (!stream.headersSent) {
      stream.respond({ ":status": status, "raftlock-cluster-id": state.cluster || undefined });
    }
    return stream;
  }

  const server = createServer({ settings }).on("stream", (stream, headers) => {
    let body = "";
    stream
      .setEncoding("utf8")
      .on("error", () => {})
      .on("data", (part) => (body += part))
      .on("end", async () => {
        if (!body) return;
        const request = {
          ...JSON.parse(body),
          at: performance.now(),
          headers,
          stream,
          session: stream.session,
        };
        const named = String(headers[":path"]).split("/")[2];
        const method = named === "GetLock" && request.fencingToken ? "probe" : named;
        if (state.isAlone && headers["raftlock-no-single-server"]) {
          await execute("rejected", request);
          const error = refusal("failed_precondition", "SINGLE_SERVER");
          respond(stream, 400)?.end(JSON.stringify(error));
          return;
        }
        if (method === "Batch") {
          await serveBatch(request);
          return;
        }
        const answer = (await execute(method, request)) ?? GRANT;
        if (!respond(stream, answer.code ? 400 : 200)) return;
        if (Array.isArray(answer)) {
          for await (const line of answer) stream.write(`${JSON.stringify(line)}\n`);
        } else {
          stream.end(JSON.stringify(answer));
        }
      });
  });
  server.on("connection", () => state.connections++);
  state.endpoint = await listen(server);
  return Object.assign(state, {
    client: clientOf(test, state),
    // In newer versions of Node, `server.close()` also closes the open connections.
    stopListening: () => Server.prototype.close.call(server),
  });
}

/** @param {Json} error An error in the format of a unary response. */
function toBatchError({ code, message, details = [] }) {
  const { reason, metadata, retryDelay } = Object.assign(
    {},
    ...details.map((/** @type {Json} */ detail) => detail.debug),
  );
  return {
    code,
    message,
    reason,
    metadata,
    retryAfterMs: retryDelay && String(parseFloat(retryDelay) * 1000),
  };
}

/**
 * Listens on a free port until the process ends.
 * @param {import("node:net").Server} server
 */
export async function listen(server, host = "127.0.0.1") {
  await once(server.listen(0, host), "listening");
  server.unref().on("connection", (socket) => socket.on("error", () => {}).unref());
  return `${host.includes(":") ? `[${host}]` : host}:${Object(server.address()).port}`;
}

/** Closes after its test, and releases the locks that are left, so that `close` need not wait. */
class TestClient extends Client {
  /** @type {import("raftlock").Lock[]} */
  #locks = [];

  /**
   * @param {Test} test
   * @param {{ endpoint: string }[]} servers
   * @param {import("raftlock").ClientOptions} options
   */
  constructor(test, servers, options) {
    super(
      servers.map(({ endpoint }) => endpoint),
      { connectTimeout: LONG, ...options },
    );
    test.after(() => {
      for (const lock of this.#locks) lock.release();
      return this.close();
    });
  }

  /**
   * @param {import("raftlock").Names} names
   * @param {import("raftlock").LockOptions} [options]
   */
  async lock(names, options) {
    const lock = await super.lock(names, options);
    this.#locks.push(lock);
    return lock;
  }
}

/**
 * A client of several servers.
 * @param {Test} test
 * @param {{ endpoint: string }[]} servers
 */
export function clientOf(test, ...servers) {
  return new TestClient(test, servers, {});
}

/**
 * A client that records its events and warnings.
 * @param {Test} test
 * @param {{ endpoint: string }[]} servers
 * @param {import("raftlock").ClientOptions} [options]
 */
export function observed(test, servers, options) {
  /** @type {{ events: Json[], warnings: string[] }} */
  const { events, warnings } = { events: [], warnings: [] };
  const logger = {
    debug() {},
    info() {},
    warn: (/** @type {string} */ message) => warnings.push(message),
  };
  const client = new TestClient(test, servers, {
    onEvent: (event) => events.push(event),
    logger,
    ...options,
  });
  return {
    client,
    events,
    warnings,
    summary: () => events.map(({ type, reason }) => reason ?? type),
  };
}

/**
 * Runs a module in its own process, with `Client` imported. Rejects unless it exits with 0.
 * @param {string} script
 */
export function runScript(script) {
  const args = ["--input-type=module", "--eval", `import { Client } from "raftlock"; ${script}`];
  const cwd = new URL("..", import.meta.url);
  return promisify(execFile)(process.execPath, args, { cwd, timeout: LONG });
}

/** A response that is held back until the test calls `give`. */
export function deferred() {
  /** @type {(answer?: Json) => void} */
  let give = () => {};
  const answer = new Promise((resolve) => (give = resolve));
  return { answer, give };
}

/**
 * Blocks the event loop.
 * @param {number} ms
 */
export function block(ms) {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
}

/**
 * @param {string} code
 * @param {string} [reason]
 * @param {string} [retryDelay]
 */
export function refusal(code, reason, retryDelay) {
  return { code, message: code, details: [{ debug: { reason } }, { debug: { retryDelay } }] };
}

/** @param {AbortSignal} signal */
export async function aborted(signal) {
  if (!signal.aborted) await once(signal, "abort");
  return signal.reason;
}
