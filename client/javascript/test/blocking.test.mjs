// Locks must survive synchronous work that yields only one event loop turn between steps. Needs `raftlock` in PATH.
import assert from "node:assert/strict";
import { once } from "node:events";
import { describe, it } from "node:test";
import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";
import { Worker, isMainThread, workerData } from "node:worker_threads";
import { startServer } from "raftlock/testing";
import { LONG, block, observed } from "./fake.mjs";

/** The TTL is long, so that the lease's margin of a few steps also covers a stall of the test machine. */
const ttl = 18_000;
/** @type {Record<string, () => Promise<unknown>>} */
const YIELDS = { setImmediate: nextTurn, setTimeout: nextTimerPhase };

/** Resumes in a timer callback after exactly one poll for I/O. A timer alone can fire without any poll if it is already due. */
async function nextTimerPhase() {
  await nextTurn();
  const timer = sleep();
  block(3);
  await timer;
}

/** @param {{ endpoint: string, name: string }} task */
async function work({ endpoint, name }) {
  const { client, summary } = observed({ after() {} }, [{ endpoint }]);
  await client.using("one", { ttl }, () =>
    client.using("two", { ttl }, async (_, lock) => {
      for (let step = 0; step < 2 * 6; step++) {
        lock.check();
        block(ttl / 6);
        await YIELDS[name]();
      }
    }),
  );
  await client.close();
  assert.deepEqual(summary(), ["acquired", "acquired", "released", "released"]);
}

if (isMainThread) {
  // Each test blocks the event loop of its own worker.
  describe("a blocked event loop", { concurrency: true, timeout: 2 * LONG }, () => {
    for (const name of Object.keys(YIELDS)) {
      it(`keeps its locks for two TTLs through steps of a sixth of the TTL, with ${name} between them`, async (t) => {
        const { endpoint, stop } = await startServer();
        t.after(stop);
        assert.deepEqual(
          await once(
            new Worker(new URL(import.meta.url), { workerData: { endpoint, name } }),
            "exit",
          ),
          [0],
        );
      });
    }
  });
} else {
  await work(workerData);
}
