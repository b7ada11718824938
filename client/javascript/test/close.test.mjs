// Closing the client while a lock from `lock` or `tryLock` is held.
import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { ClientClosed } from "raftlock";
import { startServer } from "raftlock/testing";
import {
  LONG,
  SHORT_TTL,
  TOGETHER,
  aborted,
  clientOf,
  fake,
  observed,
  runScript,
} from "./fake.mjs";

const HOUR = 3_600_000;

describe("close", TOGETHER, () => {
  it("signals the holder, and waits for its release", async (t) => {
    const server = await startServer();
    const [client, other] = [clientOf(t, server), clientOf(t, server)];
    t.after(() => server.stop());
    const lock = await client.lock("a");

    let isClosed = false;
    const closed = client.close().then(() => (isClosed = true));
    assert.throws(() => lock.check(), ClientClosed);
    await assert.rejects(lock.extend(HOUR), ClientClosed);
    assert.equal(await other.tryLock("a"), null);
    assert.equal(isClosed, false);

    lock.release();
    await closed;
    assert.deepEqual((await other.get("a")).holders, []);
  });

  it("gives up waiting, and a later release still frees the lock", async (t) => {
    const { client, calls } = await fake(t);
    const lock = await client.lock("a");

    await client.close();
    assert.equal(calls.Unlock.length, 0);

    await lock.release();
    const [{ session }] = calls.Unlock;
    if (!session.destroyed) await new Promise((resolve) => session.on("close", resolve));
  });

  it("lets that lock expire, but renews a job with the same TTL", async (t) => {
    const server = await fake(t);
    const { client, events } = observed(t, [server], { ttl: SHORT_TTL });

    const lock = await client.using("job", async () => {
      const bare = await client.lock("bare");
      client.close();
      for (let count = 1; bare.remaining() > 0; count++) await server.called("Renew", count);
      return bare;
    });

    assert.ok(server.calls.Renew.every(({ resourceId }) => resourceId === "job"));
    await assert.rejects(lock.release(), { reason: "expired", message: /the client was closed/ });
    assert.equal(events.filter(({ type }) => type === "lost").length, 1);
  });

  it("does not wait for a lock without renewals, or past its maximum hold time", async (t) => {
    const { client, calls } = await fake(t);
    await client.lock("expiring", { autoRenew: false });
    await aborted((await client.lock("overdue", { maxHold: 1 })).signal);

    const winner = await Promise.race([client.close(), nextTurn("still waiting")]);

    assert.equal(winner, undefined);
    assert.equal(calls.Unlock.length, 0);
  });

  it("lets the holder release or finish afterward, and sends that before Node exits", async (t) => {
    const { endpoint, calls } = await fake(t);

    await runScript(`
      const client = new Client("${endpoint}", { connectTimeout: ${LONG} });
      const released = await client.lock("released", { autoRenew: false });
      const finished = await client.lock("finished", { autoRenew: false });
      await client.close();
      await finished.finish(${HOUR});
      released.release();
    `);

    assert.deepEqual(
      calls.Unlock.map(({ keepMs }) => keepMs),
      [HOUR, undefined],
    );
  });

  it("leaves nothing that keeps the process alive", async (t) => {
    const { endpoint, calls } = await fake(t);

    await runScript(`
      const client = new Client("${endpoint}", { ttl: ${HOUR}, maxHold: ${HOUR} });
      await client.lock("renewed");
      await client.lock("expiring", { autoRenew: false });
      await client.close();
    `);

    assert.equal(calls.Unlock.length, 0);
  });
});
