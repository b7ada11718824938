// Lets the suite of all languages (tests/tests/languages) use this client: commands come on stdin, and events go to stdout.
import { appendFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import {
  AlreadyDone, Client, ClientClosed, InvalidArgument, LimitReached, LockLost, NotAcquired, PermissionDenied, Unavailable,
} from "raftlock";

const FAILED = new Error("the work has failed");
const STOPPED = new Error("the suite has ended this task");

/** All that belongs to one ID. */
class Task {
  /** @type {import("raftlock").Lock | undefined} */
  lock;
  /** Aborts at `cancel`, `finish` and `fail`. */
  stop = new AbortController();

  /** @param {string} id */
  constructor(id) {
    this.say = (/** @type {string} */ text) => process.stdout.write(`${id} ${text.replaceAll("\n", " ")}\n`);
  }

  /** @param {unknown} error */
  report(error) {
    const kinds = Object.entries({ invalid: InvalidArgument, denied: PermissionDenied, unavailable: Unavailable, limit: LimitReached });
    this.say(`error ${kinds.find(([, kind]) => error instanceof kind)?.[0] ?? "other"} ${Object(error).message}`);
  }
}

/** @type {Record<string, (task: Task, words: string[]) => unknown>} */
const commands = {
  async lock(task, [names, ...words]) {
    try {
      const { token, signal } = task.lock = await client.lock(names.split(","), {
        ...options(words),
        signal: task.stop.signal,
        onRevoked: ({ by, reason }) => task.say(`revoked ${by} ${reason}`),
      });
      task.say(`held ${token}`);
      signal.addEventListener("abort", () => signal.reason instanceof LockLost && task.say("lost"));
    } catch (error) {
      if (error instanceof NotAcquired) task.say("busy");
      else if (error instanceof AlreadyDone) task.say("done");
      else if (error === STOPPED || error instanceof ClientClosed) task.say("cancelled");
      else throw error;
    }
  },
  cancel: (task) => task.stop.abort(STOPPED),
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
    await task.lock?.release();
    task.say("released");
  },
  async once(task, [name, ...words]) {
    if (await job(task, (work) => client.once(name, { keep: 0, ...options(words) }, work)) === false) task.say("done");
  },
  async every(task, [name, ...words]) {
    await job(task, (work) => client.every(name, { period: 0, ...options(words), onSkip: (ms) => task.say(`done ${ms}`) }, work));
  },
  async lead(task, [name, ...words]) {
    await client.lead(name, options(words), async (signal, lock) => {
      task.lock = lock;
      task.say(`working ${lock.token}`);
      await aborted(signal, task.stop.signal);
      if (signal.reason instanceof LockLost) task.say("lost");
    });
    task.say("ran");
  },
  async work(task, [names, file, ...words]) {
    const { signal } = task.stop;
    while (!signal.aborted) {
      await client.using(names.split(","), { ...options(words), signal }, async (_, { token }) => {
        appendFileSync(file, `in ${token}\n`);
        await sleep(2);
        appendFileSync(file, `out ${token}\n`);
      }).catch((error) => {
        if (error !== STOPPED && ![LockLost, Unavailable, NotAcquired].some((kind) => error instanceof kind)) throw error;
      });
    }
    task.say("ran");
  },
  get: async (task, [name]) => task.say(state(await client.get(name))),
  async watch(task, [name]) {
    for await (const lock of client.watch(name)) task.say(state(lock));
  },
};

/**
 * Reports every outcome but a skip, for which it returns false.
 * @param {Task} task
 * @param {(work: import("raftlock").Work<void>) => Promise<boolean>} call
 */
async function job(task, call) {
  try {
    const ranHere = await call(async (_, lock) => {
      task.lock = lock;
      task.say(`working ${lock.token}`);
      await aborted(task.stop.signal);
      if (task.stop.signal.reason === FAILED) throw FAILED;
    });
    if (!ranHere) return false;
    task.say("ran");
  } catch (error) {
    if (error === FAILED) task.say("failed");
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
    else if (key === "meta") all.metadata = { ...all.metadata, ...Object.fromEntries([value.split(/:(.*)/)]) };
    else if (key === "gap") all.minGap = Number(value);
    else all[key] = Number(value);
  }
  return all;
}

/** @param {import("raftlock").LockInfo} lock */
function state({ waiterCount, holders }) {
  return `state ${waiterCount} ${holders.map(({ token }) => token).join(",") || "-"}`;
}

/** @param {AbortSignal[]} signals */
function aborted(...signals) {
  return new Promise((resolve) => {
    const end = () => resolve(signals.forEach((signal) => signal.removeEventListener("abort", end)));
    for (const signal of signals) signal.addEventListener("abort", end);
    if (signals.some((signal) => signal.aborted)) end();
  });
}

function newClient() {
  try {
    return new Client();
  } catch (error) {
    new Task("-").report(error);
    return process.exit(1);
  }
}

const client = newClient();
/** @type {Map<string, Task>} */
const tasks = new Map();
console.log("- ready");
for await (const line of createInterface({ input: process.stdin })) {
  const [id, command, ...words] = line.split(" ");
  // A command with a name begins a task, and the others belong to one.
  const task = (words.length === 0 && tasks.get(id)) || new Task(id);
  tasks.set(id, task);
  (async () => commands[command](task, words))().catch((error) => error instanceof ClientClosed || task.report(error));
}
const closed = client.close();
for (const task of tasks.values()) task.stop.abort(FAILED);
await closed;
