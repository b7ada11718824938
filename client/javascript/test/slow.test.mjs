// Clusters whose commits take longer than an attempt's timeout.
import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { TRIES_MAX } from "../src/cluster.js";
import { timing } from "../src/timing.js";
import { BUSY, GONE, GRANT, NEVER, REAL_TIMING, TOGETHER, deferred, fake } from "./fake.mjs";

timing.attemptTimeout = REAL_TIMING.attemptTimeout;

/**
 * A handler that responds to the first call only once it has been retried.
 * @param {import("./fake.mjs").Json} response
 * @param {() => unknown} retry Handles the retries.
 */
function overdue(response, retry = () => NEVER) {
  const { answer, give } = deferred();
  let count = 0;
  return () => {
    if (++count === 1) return answer;
    give(response);
    return retry();
  };
}

describe("a late denial", TOGETHER, () => {
  for (const [what, { wait, response, name }] of Object.entries({
    "a try": { wait: 0, response: BUSY, name: "NotAcquired" },
    "an expired wait": { wait: 1, response: BUSY, name: "NotAcquired" },
    "a wait for a lock that is marked done": {
      wait: Infinity,
      response: { done: true },
      name: "AlreadyDone",
    },
  })) {
    it(`ends ${what}, and releases its retry`, async (t) => {
      const { client, calls, called } = await fake(t, { Lock: overdue(response) });
      await assert.rejects(client.lock("a", { wait }), { name });
      const { requestId, fencingToken } = await called("Unlock");
      assert.deepEqual([requestId, fencingToken], [calls.Lock[0].requestId, undefined]);
    });
  }

  it("does not cancel a wait", async (t) => {
    const { client, calls } = await fake(t, { Lock: overdue(BUSY, () => sleep(300, GRANT)) });
    await client.lock("a");
    assert.equal(new Set(calls.Lock.map(({ requestId }) => requestId)).size, 1);
  });

  it("lets a wait in a burst join the queue", async (t) => {
    const deny = overdue(BUSY);
    const { client } = await fake(t, {
      Lock: ({ resourceId, waitMs }) => (resourceId === "last" && !waitMs ? deny() : GRANT),
    });
    await Promise.all(
      [...Array(TRIES_MAX).keys(), "last"].map((name) => client.lock(String(name))),
    );
  });

  it("ends a revocation", async (t) => {
    const { client } = await fake(t, { Revoke: overdue(GONE) });
    assert.equal(await client.revoke("a", 7n), false);
  });
});
