// Connects this client to the conformance suite (tests/conformance/suite). Reads commands from stdin, and writes events to
// stdout.
import { appendFileSync, readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import {
  AlreadyDone,
  Client,
  ClientClosed,
  InvalidArgument,
  LimitReached,
  LockLost,
  NotAcquired,
  PermissionDenied,
  Unavailable,
} from "raftlock";
import { StubClient, startServer } from "raftlock/testing";

const FAILED = new Error("the work has failed");
const STOPPED = new Error("the suite has ended this task");
const ERROR_KINDS = {
  invalid: InvalidArgument,
  denied: PermissionDenied,
  unavailable: Unavailable,
  limit: LimitReached,
  lost: LockLost,
};
/** The commands that take arguments but apply to an existing task's lock. */
const CHANGES = ["extend", "annotate", "mark"];
const { env } = process;

/** The state shared by all commands with the same ID. */
class Task {
  /** @type {import("raftlock").Lock | undefined} */
  lock;
  /** Aborts at `cancel`, `finish` and `fail`. */
  stop = new AbortController();
  /** Aborts at `cancel`. */
  canceled = new AbortController();

  /** @param {string} id */
  constructor(id) {
    this.say = (/** @type {string} */ text) =>
      process.stdout.write(`${id} ${text.replaceAll("\n", " ")}\n`);
  }

  /** @param {unknown} error */
  report(error) {
    this.say(
      `error ${Object.entries(ERROR_KINDS).find(([, kind]) => error instanceof kind)?.[0] ?? "other"} ${Object(error).message}`,
    );
  }

  get held() {
    if (!this.lock) throw new Error("this ID has no lock");
    return this.lock;
  }

  /** @param {AbortSignal} signal */
  reportLoss({ reason }) {
    if (reason instanceof LockLost) this.say(`lost ${reason.reason}`);
  }
}

/** @type {Record<string, (task: Task, words: string[]) => unknown>} */
const commands = {
  async lock(task, [names, ...words]) {
    try {
      const { token, signal } = (task.lock = await client.lock(names.split(","), {
        ...options(words),
        signal: task.stop.signal,
        onRevoked: ({ by, reason }) => task.say(`revoked ${by} ${reason}`),
      }));
      unreleased.add(task.lock);
      task.say(`held ${token}`);
      signal.addEventListener("abort", () => task.reportLoss(signal));
    } catch (error) {
      if (error instanceof NotAcquired) task.say("busy");
      else if (error instanceof AlreadyDone) task.say("done");
      else if (error === STOPPED || error instanceof ClientClosed) task.say("cancelled");
      else throw error;
    }
  },
  cancel(task) {
    task.canceled.abort(STOPPED);
    task.stop.abort(STOPPED);
  },
  finish: (task) => task.stop.abort(STOPPED),
  fail: (task) => task.stop.abort(FAILED),
  check(task) {
    try {
      task.lock?.check();
      task.say(task.lock ? "valid" : "invalid");
    } catch {
      task.say("invalid");
    }
  },
  async release(task) {
    unreleased.delete(task.lock);
    await task.lock?.release().catch(() => {});
    task.say("released");
  },
  extend: (task, [ms]) => task.held.extend(Number(ms)).then(() => task.say("extended")),
  annotate: (task, [entry]) =>
    task.held.annotate(metadata(entry)).then(() => task.say("annotated")),
  mark: (task, [ms]) => task.held.finish(Number(ms)).then(() => task.say("marked")),
  remaining: (task) => task.say(`remaining ${task.held.remaining()}`),
  block: (task, [names, ...words]) =>
    job(task, words, (given, work) => client.using(names.split(","), given, work).then(() => true)),
  async once(task, [name, ...words]) {
    if (
      (await job(task, words, (given, work) => client.once(name, { keep: 0, ...given }, work))) ===
      false
    ) {
      task.say("done");
    }
  },
  async every(task, [name, ...words]) {
    await job(task, words, (given, work) =>
      client.every(name, { period: 0, ...given, onSkip: (ms) => task.say(`done ${ms}`) }, work),
    );
  },
  lead: (task, [name, ...words]) =>
    job(task, words, async (given, work) => {
      await client.lead(name, given, async (signal, lock) => {
        try {
          await work(signal, lock);
        } finally {
          task.reportLoss(signal);
        }
      });
      return true;
    }),
  async client(task, [order]) {
    if (order === "exit") process.exit(0);
    await client.close();
    task.say("closed");
  },
  async work(task, [names, file, ...words]) {
    const { signal } = task.stop;
    while (!signal.aborted) {
      await client
        .using(names.split(","), { ...options(words), signal }, async (_, { token }) => {
          appendFileSync(file, `in ${token}\n`);
          await sleep(2);
          appendFileSync(file, `out ${token}\n`);
        })
        .catch((error) => {
          if (
            error !== STOPPED &&
            ![LockLost, Unavailable, NotAcquired].some((kind) => error instanceof kind)
          ) {
            throw error;
          }
        });
    }
    task.say("ran");
  },
  get: async (task, [name]) => task.say(state(await client.get(name))),
  async watch(task, [name]) {
    for await (const lock of client.watch(name)) task.say(state(lock));
  },
  async watchall(task, [prefix]) {
    for await (const lock of client.watchAll(prefix)) {
      task.say(`change ${lock.name} ${tokens(lock)}`);
    }
  },
  async list(task, [prefix]) {
    task.say(
      `locks ${(await client.list(prefix)).map(({ name, token }) => `${name}=${token}`).join(",") || "-"}`,
    );
  },
  async revoke(task, [name, token, ...reason]) {
    task.say(
      `revocation ${await client.revoke(name, BigInt(token), { reason: reason.join(" ") })}`,
    );
  },
  holds: async (task, [name, token]) =>
    task.say(`holds ${await client.holds(name, BigInt(token))}`),
  starve(task, [ms]) {
    task.say("starving");
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, Number(ms));
    task.say("recovered");
  },
  stub(task, [action, name]) {
    Object(client)[action](name);
    task.say("stubbed");
  },
};

/**
 * Reports every outcome but a skip, for which it returns false.
 * @param {Task} task
 * @param {string[]} words
 * @param {(given: import("raftlock").LockOptions, work: import("raftlock").Work<void>) => Promise<boolean>} call
 */
async function job(task, words, call) {
  const { stubborn, quiet, ...given } = options(words);
  try {
    const ranHere = await call({ ...given, signal: task.canceled.signal }, async (signal, lock) => {
      task.lock = lock;
      task.say(`working ${lock.token}`);
      await aborted(task.stop.signal, ...(stubborn ? [] : [signal]));
      if (!stubborn && !quiet) signal.throwIfAborted();
      task.canceled.signal.throwIfAborted();
      if (task.stop.signal.reason === FAILED) throw FAILED;

      // A job that runs to its end despite a close must say so.
      const keep = given.keep ?? given.period;
      if (stubborn && keep && signal.reason instanceof ClientClosed) await lock.finish(keep);
    });
    if (!ranHere) return false;
    task.say("ran");
  } catch (error) {
    if (error === FAILED) task.say("failed");
    else if (error === STOPPED || error instanceof ClientClosed) task.say("cancelled");
    else if (error instanceof LockLost) task.say("unsure");
    else if (error instanceof NotAcquired) task.say("busy");
    else throw error;
  }
  return true;
}

/** @param {string[]} words */
function options(words) {
  /** @type {Record<string, any>} */
  const all = {};
  for (const [key, value] of words.filter(Boolean).map((word) => word.split(/=(.*)/))) {
    if (key === "shared") all.shared = value === "1";
    else if (key === "permits") [all.permits, all.capacity] = value.split("/").map(Number);
    else if (key === "meta") all.metadata = { ...all.metadata, ...metadata(value) };
    else if (key === "renew") all.autoRenew = value === "1";
    else if (key === "background") all.backgroundRelease = true;
    else if (key === "age") all.startedAt = new Date(Date.now() - Number(value));
    else all[{ gap: "minGap", delay: "lockDelay", max: "maxHold" }[key] ?? key] = Number(value);
  }
  return all;
}

/** @param {string} entry */
function metadata(entry) {
  return Object.fromEntries([entry.split(/:(.*)/)]);
}

/** @param {import("raftlock").LockInfo} lock */
function state(lock) {
  return `state ${lock.waiterCount} ${tokens(lock)}`;
}

/** @param {import("raftlock").LockInfo} lock */
function tokens({ holders }) {
  return holders.map(({ token }) => token).join(",") || "-";
}

/** @param {AbortSignal[]} signals */
function aborted(...signals) {
  return new Promise((resolve) => {
    const end = () =>
      resolve(signals.forEach((signal) => signal.removeEventListener("abort", end)));
    for (const signal of signals) signal.addEventListener("abort", end);
    if (signals.some((signal) => signal.aborted)) end();
  });
}

/** @param {import("raftlock").LockEvent} event */
function onEvent(event) {
  if (env.DRIVER_EVENTS === "block") return new Promise(() => {});
  // An event's fields are already in the order that the driver protocol expects.
  new Task("event").say(Object.values(event).join(" "));
  if (env.DRIVER_EVENTS === "throw") throw new Error("the hook has failed");
  return undefined;
}

/** @returns {import("raftlock").ClientOptions} */
function clientOptions() {
  const [ttl, maxHold, connectTimeout] = ["TTL", "MAX_HOLD", "CONNECT_TIMEOUT"].map(
    (name) => Number(env[`DRIVER_${name}`]) || undefined,
  );
  const pem = (/** @type {string} */ file) => readFileSync(`${env.DRIVER_TLS_PEM}/${file}`);
  return {
    ttl,
    maxHold,
    connectTimeout,
    tlsPem: env.DRIVER_TLS_PEM
      ? { ca: pem("ca.crt"), cert: pem("tls.crt"), key: pem("tls.key") }
      : undefined,
    tlsSystemRoots: env.DRIVER_TLS_SYSTEM === "1",
    ...(env.DRIVER_EVENTS
      ? { onEvent, logger: { debug() {}, info() {}, warn: new Task("log").say } }
      : {}),
  };
}

function newClient() {
  try {
    return env.DRIVER_STUB
      ? new StubClient(clientOptions())
      : new Client(server?.endpoint, clientOptions());
  } catch (error) {
    new Task("-").report(error);
    return process.exit(1);
  }
}

const server = env.DRIVER_FIXTURE ? await startServer() : undefined;
const client = newClient();
/** @type {Map<string, Task>} */
const tasks = new Map();
/** @type {Set<import("raftlock").Lock | undefined>} The locks of `lock` commands. */
const unreleased = new Set();
console.log(`- ready ${process.versions.node}`);
for await (const line of createInterface({ input: process.stdin })) {
  const [id, command, ...words] = line.split(" ");
  // A command with a lock name starts a new task. Other commands refer to an existing task.
  const task = ((words.length === 0 || CHANGES.includes(command)) && tasks.get(id)) || new Task(id);
  tasks.set(id, task);
  (async () => commands[command](task, words))().catch(
    (error) => error instanceof ClientClosed || task.report(error),
  );
}
const closed = client.close();
for (const task of tasks.values()) task.stop.abort(FAILED);
await Promise.allSettled([closed, ...[...unreleased].map((lock) => lock?.release())]);
await server?.stop();
