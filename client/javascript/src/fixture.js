// Starts one real server for an application's tests.
"use strict";
const { spawn } = require("./builtins.js").childProcess;
const { mkdtempSync, rmSync } = require("./builtins.js").fs;
const { createServer, isIPv6 } = require("./builtins.js").net;
const { tmpdir } = require("./builtins.js").os;
const { join } = require("./builtins.js").path;
const { createInterface } = require("./builtins.js").readline;
const { Client } = require("./client.js");
const { RaftLockError } = require("./errors.js");
const { within } = require("./waiting.js");

/**
 * The timeout for the server to listen, and again for it to become ready. A busy CI machine can be
 * very slow.
 */
const START_LIMIT = 60_000;
/** How much of the server's log an error quotes. */
const LOG_LINES_MAX = 10;
/** The loopback addresses to try, with IPv6 for hosts without IPv4. Only tests change this. */
const LOOPBACKS = ["127.0.0.1", "::1"];

/**
 * Cleans up after the servers that are still running when the process exits.
 * @type {Set<() => void>}
 */
const running = new Set();
process.on("exit", () => running.forEach((cleanUp) => cleanUp()));

async function startServer() {
  const program = process.env.RAFTLOCK_PROGRAM || "raftlock";
  const anyPort = await loopback();
  const directory = mkdtempSync(join(tmpdir(), "raftlock-"));
  const child = spawn(
    program,
    [
      "serve",
      "--data-dir",
      join(directory, "data"),
      "--allow-volatile-data",
      "--ballast",
      "0",
      "--log-format",
      "json",
      "--listen",
      anyPort,
      "--peer-listen",
      anyPort,
      "--http-listen",
      anyPort,
    ],
    { env: environment(), stdio: ["ignore", "ignore", "pipe"] },
  );
  /** @type {Promise<string>} */
  const exited = new Promise((resolve) => {
    child.on("error", ({ message }) =>
      resolve(`${message}; add the raftlock binary to PATH, or set RAFTLOCK_PROGRAM to its path`),
    );
    child.on("close", (code, signal) => resolve(`it exited with ${signal ?? `code ${code}`}`));
  });
  const cleanUp = () => {
    running.delete(cleanUp);
    child.kill("SIGKILL");
    rmSync(directory, { recursive: true, force: true, maxRetries: 3 });
  };
  running.add(cleanUp);
  const stop = async () => {
    child.kill("SIGKILL"); // its data is discarded, so a graceful shutdown gains nothing
    await within(START_LIMIT, undefined, exited);
    cleanUp();
  };

  const log = readLog(child.stderr);
  try {
    const endpoint = await Promise.race([
      untilServing(log.endpoint, exited),
      exited.then((why) => Promise.reject(new Error(why))),
    ]);
    // A server that a test forgets to stop must not keep Node running.
    for (const handle of [child, Object(child.stderr)]) handle.unref();
    return { endpoint, stop, [Symbol.asyncDispose]: stop };
  } catch (error) {
    await stop();
    throw new RaftLockError(
      [`cannot start ${program}: ${Object(error).message}`, ...log.tail].join("\n"),
    );
  }
}

/** Returns the first loopback address on which this host can listen, with port 0. */
async function loopback() {
  for (const host of LOOPBACKS) {
    const server = createServer();
    const listens = await new Promise((resolve) => {
      server
        .on("error", () => resolve(false))
        .listen({ host, port: 0, exclusive: true }, () => resolve(true));
    });
    server.close();
    if (listens) return isIPv6(host) ? `[${host}]:0` : `${host}:0`;
  }
  throw new RaftLockError(
    `cannot start a server: this host cannot listen on ${LOOPBACKS.join(" or ")}`,
  );
}

/**
 * The server's environment. It omits the application's RaftLock settings, which are meant for
 * another cluster.
 */
function environment() {
  return Object.fromEntries(
    Object.entries(process.env).filter(
      ([name]) => !/^(RAFTLOCK_.*|NODE_ID|CLUSTER_NODES|RUST_LOG)$/.test(name),
    ),
  );
}

/**
 * Extracts the client address and the last lines from the server's log. Keeps reading, so that the
 * server never blocks on a full pipe.
 * @param {NodeJS.ReadableStream} input
 */
function readLog(input) {
  /** @type {string[]} */
  const tail = [];
  /** @type {Promise<string>} */
  const endpoint = new Promise((resolve) =>
    createInterface({ input }).on("line", (line) => {
      if (tail.push(line) > LOG_LINES_MAX) tail.shift();
      const address = /"listen":"([^"]+)"/.exec(line)?.[1];
      if (address) resolve(address);
    }),
  );
  return { tail, endpoint };
}

/**
 * @param {Promise<string>} listening
 * @param {Promise<unknown>} exited
 */
async function untilServing(listening, exited) {
  const endpoint = await within(
    START_LIMIT,
    undefined,
    listening,
    exited.then(() => ""),
  );
  if (!endpoint) throw new Error(`it did not listen within ${START_LIMIT} ms`);
  // The empty strings override the environment.
  const client = new Client(endpoint, { tls: "", authToken: "", connectTimeout: START_LIMIT });
  exited.then(() => client.close());
  await client.get("ready");
  await client.close();
  return endpoint;
}

module.exports = { LOOPBACKS, startServer };
