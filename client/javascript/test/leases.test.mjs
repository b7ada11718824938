// Renewal, loss and release, and the methods that run work under a lock.
import assert from "node:assert/strict";
import os from "node:os";
import { describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { ClientClosed, LockLost, MayRunAgain } from "raftlock";
import {
  GONE,
  GRANT,
  HANG_UP,
  NEVER,
  SHORT_TTL as ttl,
  TOGETHER,
  TOKEN,
  aborted,
  block,
  fake,
  refusal,
} from "./fake.mjs";

describe("leases", TOGETHER, () => {
  it("tells the loss while renewals hang, and then asks nobody", async (t) => {
    const { client, calls } = await fake(t, { Renew: () => NEVER });
    // Timers fire in order however busy the machine is, so the loss must be signaled before this sleep ends.
    const work = (/** @type {AbortSignal} */ signal) =>
      sleep(ttl * 0.95, undefined, { signal }).then(() => assert.fail("not told"));
    await assert.rejects(
      client.using("a", { ttl }, work),
      (error) => error instanceof LockLost && !error.cause,
    );
    await client.close();
    assert.equal(calls.Unlock.length, 0);
  });

  it("counts a renewal that is answered after its limit", async (t) => {
    /** @type {Awaited<ReturnType<typeof fake>>} */
    const server = await fake(t, {
      Renew: (_, count) => (count === 1 ? server.called("Renew", 2).then(() => GRANT) : NEVER),
    });
    const began = performance.now();
    await aborted((await server.client.lock("a", { ttl })).signal);
    assert.ok(performance.now() - began > ttl * 1.2);
  });

  it("renews on its own connection, through every error", async (t) => {
    const { client, calls, called } = await fake(t, {
      Renew: (_, count) => [refusal("unauthenticated"), refusal("internal")][count - 1],
    });
    const lock = await client.lock("a", { ttl });
    const { fencingToken, session } = await called("Renew", 4);
    lock.check();
    assert.equal(fencingToken, String(TOKEN));
    assert.ok(session !== calls.Lock[0].session);
  });

  it("renews without a TTL, and keeps to a shorter lease", async (t) => {
    const { client, calls } = await fake(t, {
      Renew: (_, count) => (count <= 2 ? { ...GRANT, remainingMs: String(ttl) } : NEVER),
    });
    // Acquiring several locks triggers an immediate renewal.
    const lock = await client.lock(["a", "b"], { ttl: 3_600_000 });
    assert.ok((await aborted(lock.signal)) instanceof LockLost);
    assert.ok(calls.Renew.length > 2);
    assert.ok(calls.Renew.every(({ ttlMs }) => ttlMs === undefined));
  });

  it("leaves a revoked leader its lease, and leads again", async (t) => {
    const { client } = await fake(t, { Renew: () => ({ revokedBy: "ann", remainingMs: "99000" }) });
    const began = performance.now();
    let terms = 0;
    await client.lead("a", { ttl }, (signal) => ++terms === 1 && aborted(signal));
    assert.ok(performance.now() - began > ttl * 0.8);
    assert.equal(terms, 2);
  });

  it("does not trust a late grant", async (t) => {
    const { client, calls } = await fake(t, {
      Lock: (_, count) =>
        count === 1 ? sleep(ttl / 2, { success: true, fencingToken: "1" }) : GRANT,
      Renew: ({ fencingToken }) => (fencingToken === "1" ? GONE : GRANT),
    });
    assert.equal((await client.lock("a", { ttl })).token, TOKEN);
    assert.notEqual(calls.Lock[1].requestId, calls.Lock[0].requestId);
  });

  it("reports a revocation, which makes no lease longer", async (t) => {
    const { client } = await fake(t, {
      Renew: () => ({ revokedBy: "host:7", revokedReason: "stuck: again", remainingMs: "99000" }),
    });
    /** @type {unknown[]} */
    const told = [];
    const lock = await client.lock("a", { ttl, onRevoked: (revocation) => told.push(revocation) });
    assert.match((await aborted(lock.signal)).message, /revoked by host:7/);
    assert.deepEqual(told, [{ by: "host:7", reason: "stuck: again" }]);
  });

  it("releases once, and ends the lock first", async (t) => {
    const { client, calls } = await fake(t);
    const lock = await client.lock("a");
    lock.release();
    assert.throws(() => lock.check(), { name: "AbortError" });
    await lock[Symbol.asyncDispose]();
    assert.deepEqual(
      calls.Unlock.map(({ fencingToken }) => fencingToken),
      [String(TOKEN)],
    );
  });

  it("reports a lock that was gone at its release, but not a repeated release", async (t) => {
    const { client } = await fake(t, { Unlock: (_, count) => (count === 1 ? HANG_UP : GONE) });
    assert.equal(await client.using("a", () => 7), 7);
    await assert.rejects(
      client.using("a", () => 7),
      LockLost,
    );
  });

  it("finishes only work that succeeded, and tells if the cluster may not know", async (t) => {
    const { client, calls } = await fake(t, {
      Unlock: (_, count) => [GRANT, HANG_UP, GRANT, refusal("resource_exhausted")][count - 1],
    });
    const keep = 5000;
    await assert.rejects(
      client.once("a", { keep }, () => Promise.reject(new Error("broken"))),
      /broken/,
    );
    assert.equal(await client.once("a", { keep }, () => {}), true);
    await assert.rejects(
      client.once("b", { keep }, () => {}),
      MayRunAgain,
    );
    assert.deepEqual(
      calls.Unlock.map(({ keepMs }) => keepMs),
      [undefined, keep, keep, keep, undefined],
    );
  });

  it("leads again after its own loss only", async (t) => {
    const { client } = await fake(t, { Renew: () => GONE });
    let terms = 0;
    const led = client.lead("a", { ttl }, (signal) =>
      ++terms === 1 ? aborted(signal) : Promise.reject(new LockLost("another lock")),
    );
    await assert.rejects(led, /another lock/);
    assert.equal(terms, 2);
  });

  it("keeps the lock of running work through close", async (t) => {
    const { client, calls, called } = await fake(t);
    await client.once("scoped", { ttl, keep: 5000 }, async (signal, lock) => {
      client.close();
      assert.ok(signal.reason instanceof ClientClosed);
      await called("Renew", 2);
      assert.equal(calls.Unlock.length, 0);
      await lock.finish(5000);
    });
    assert.equal(calls.Unlock[0].keepMs, 5000);
    await assert.rejects(client.lock("a"), ClientClosed);
  });
});

describe("the clock", { timeout: TOGETHER.timeout }, () => {
  it("shows a loss after a blocked event loop", async (t) => {
    const lock = await (await fake(t)).client.lock("a", { ttl: 1000 });
    block(910);
    assert.throws(() => lock.check(), LockLost);
  });

  it(
    "counts the machine's sleep, and no step of the wall clock",
    { skip: process.platform !== "linux" },
    async (t) => {
      const lock = await (await fake(t)).client.lock("a", { ttl: 3_600_000 });
      const [{ uptime }, { now }] = [os, Date];
      t.mock.method(Date, "now", () => now() + 7_200_000);
      lock.check();
      t.mock.method(os, "uptime", () => uptime() + 7200);
      assert.ok((await aborted(lock.signal)) instanceof LockLost);
    },
  );
});
