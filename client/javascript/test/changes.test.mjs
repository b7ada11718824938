// The methods of a held lock (extend, annotate, finish), and the lease options autoRenew, lockDelay and maxHold.
import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { InvalidArgument, LimitReached, MayRunAgain } from "raftlock";
import {
  GONE,
  GRANT,
  NEVER,
  SHORT_TTL as ttl,
  TOGETHER,
  TOKEN,
  aborted,
  block,
  deferred,
  fake,
  refusal,
} from "./fake.mjs";

const HOUR = 3_600_000;
const lost = (/** @type {string} */ reason) => ({ name: "LockLost", reason });
const renewed = (/** @type {number} */ remainingMs, leaseVersion = 0) => ({
  success: true,
  remainingMs,
  leaseVersion,
});

describe("extend", TOGETHER, () => {
  it("sends one conditional renewal for each name, and never shortens", async (t) => {
    const { client, calls } = await fake(t);
    const lock = await client.lock(["a", "b"], { lockDelay: 5000 });
    await lock.extend(HOUR);
    assert.equal(await lock.extend(1000), lock);
    assert.ok(lock.remaining() > 0.89 * HOUR && lock.remaining() <= 0.9 * HOUR);
    const { atLeastMs, ttlMs, fencingToken, headers } = calls.Renew[3];
    assert.deepEqual(
      [atLeastMs, ttlMs, fencingToken, calls.Lock.length],
      [HOUR + 5000, undefined, String(TOKEN), 2],
    );
    assert.match(headers[":path"], /Renew$/);
  });

  it("trusts only the lease that the cluster granted", async (t) => {
    // A leader below state machine version 3 ignores `atLeastMs`, and sends no lease version.
    const { client, calls } = await fake(t, { Renew: () => renewed(30_000) });
    const lock = await client.lock("a");

    await assert.rejects(lock.extend(HOUR), {
      name: "InvalidArgument",
      message: /granted only 30000 ms/,
    });
    assert.equal(calls.Renew[0].atLeastMs, HOUR);
    assert.ok(lock.remaining() > 0 && lock.remaining() <= 27_000);

    await lock.extend(10_000);
  });

  it("keeps the lock after a rejection", async (t) => {
    const { client } = await fake(t, { Renew: () => refusal("resource_exhausted") });
    const lock = await client.lock("a");
    await assert.rejects(lock.extend(HOUR), LimitReached);
    assert.ok(lock.remaining() > 0 && lock.remaining() <= 27_000);
  });

  it("follows the newest lease version in either direction", async (t) => {
    const answers = [renewed(HOUR, 5), renewed(60_000, 4), renewed(60_000, 6)];
    const lock = await (
      await fake(t, { Renew: (_, count) => answers[count - 1] })
    ).client.lock("a");
    await lock.extend(HOUR);
    await lock.extend(60_000);
    assert.ok(lock.remaining() > 60_000);
    await lock.extend(60_000);
    assert.ok(lock.remaining() < 60_000);
  });

  it("leaves a revoked lock its grace period, which no late response raises", async (t) => {
    const slow = deferred();
    const revoked = { revokedBy: "ann", remainingMs: 70_000 };
    const { client, called } = await fake(t, {
      Renew: ({ atLeastMs }) => (atLeastMs > HOUR ? slow.answer : revoked),
    });
    const lock = await client.lock("a", { lockDelay: 60_000 });
    const overtaken = lock.extend(HOUR);
    await called("Renew");
    await assert.rejects(lock.extend(1000), lost("revoked"));
    slow.give();
    await assert.rejects(overtaken, lost("revoked"));
    lock.check();
    assert.ok(lock.revocation && lock.remaining() <= 9000);
  });

  it("stops retrying at a loss", async (t) => {
    const lock = await (await fake(t, { Renew: () => NEVER })).client.lock("a", { maxHold: 300 });
    await assert.rejects(lock.extend(HOUR), lost("max_hold"));
  });
});

describe("annotate and finish", TOGETHER, () => {
  it("numbers updates, repeats the number in a retry, and reports a loss", async (t) => {
    const answers = [refusal("unavailable"), GRANT, refusal("invalid_argument"), GONE];
    const { client, calls } = await fake(t, { Annotate: (_, count) => answers[count - 1] });
    const lock = await client.lock("a");
    await lock.annotate({ step: "1" });
    await assert.rejects(lock.annotate({}), InvalidArgument);
    lock.check();
    await assert.rejects(lock.annotate({}), lost("not_holder"));
    assert.deepEqual(
      calls.Annotate.map(({ sequence }) => sequence),
      [1, 1, 2, 3],
    );
    assert.deepEqual([calls.Annotate[1].metadata, lock.signal.aborted], [{ step: "1" }, true]);
  });

  it("marks only a single, exclusive lock done, and only once", async (t) => {
    const { client, calls } = await fake(t);
    await client.once("a", { keep: 5000 }, (_, lock) => lock.finish(7000));
    assert.deepEqual(
      calls.Unlock.map(({ keepMs }) => keepMs),
      [7000],
    );
    for (const lock of [await client.lock("a", { shared: true }), await client.lock(["a", "b"])]) {
      await assert.rejects(lock.finish(5000), InvalidArgument);
      lock.check();
    }
  });
});

describe("autoRenew, lockDelay and maxHold", TOGETHER, () => {
  it("lets a lock without renewals expire by its TTL, not counting the lock delay", async (t) => {
    const { client, calls } = await fake(t);
    const lock = await client.lock("a", { ttl, autoRenew: false, lockDelay: 60_000 });
    assert.ok(lock.remaining() <= ttl);
    assert.match((await aborted(lock.signal)).message, /auto-renewal is off/);
    await assert.rejects(lock.extend(HOUR), lost("expired"));
    await assert.rejects(lock.release(), lost("expired"));
    assert.deepEqual(
      [calls.Lock[0].ttlMs, calls.Renew.length, calls.Unlock.length],
      [ttl + 60_000, 0, 0],
    );
  });

  it("sends nothing at the maximum hold time, and keeps renewing other locks", async (t) => {
    const { client, calls, called } = await fake(t);
    const [limited, other] = [
      await client.lock("limited", { ttl, maxHold: 1 }),
      await client.lock("other", { ttl }),
    ];
    assert.equal((await aborted(limited.signal)).reason, "max_hold");
    await called("Renew", 2);
    other.check();
    assert.deepEqual(
      [calls.Renew.map(({ resourceId }) => resourceId), calls.Unlock],
      [["other", "other"], []],
    );
  });

  it("frees such a lock at its release, unless it has a lock delay, and not at close", async (t) => {
    const { client, calls } = await fake(t);
    const overstay = async (/** @type {string} */ name, lockDelay = 0) => {
      const lock = await client.lock(name, { maxHold: 1, lockDelay });
      await aborted(lock.signal);
      return lock;
    };
    await assert.rejects((await overstay("released")).release(), lost("max_hold"));
    await assert.rejects((await overstay("delayed", 1000)).release(), lost("max_hold"));
    await overstay("closed");
    await overstay("delayed and closed", 1000);
    await assert.rejects(
      client.using("scoped", { maxHold: 500 }, async (signal) => {
        await aborted(signal);
        client.close();
        await sleep(200);
        assert.ok(calls.Unlock.every(({ resourceId }) => resourceId !== "scoped"));
      }),
      (error) => Object(error).reason === "max_hold" && !Object(error).cause,
    );
    await client.close();
    assert.deepEqual(calls.Unlock.map(({ resourceId }) => resourceId).sort(), [
      "released",
      "scoped",
    ]);
  });

  it("sets no done mark, and ends a leader's term", async (t) => {
    const { client, calls } = await fake(t);
    await assert.rejects(client.once("a", { keep: 5000, maxHold: 500 }, aborted), MayRunAgain);
    let terms = 0;
    await client.lead("a", { maxHold: 500 }, (signal) => ++terms === 1 && aborted(signal));
    assert.deepEqual(
      calls.Unlock.map(({ keepMs }) => keepMs),
      [undefined, undefined, undefined],
    );
  });
});

// These tests run on their own, because they would delay the timers of concurrent tests.
it("reports whichever came first after a blocked event loop", async (t) => {
  const { client } = await fake(t);
  const [limited, expired] = await Promise.all(
    [500, 950].map((maxHold) => client.lock("a", { ttl: 1000, maxHold })),
  );
  block(1000);
  assert.throws(() => limited.check(), lost("max_hold"));
  assert.throws(() => expired.check(), { ...lost("expired"), message: /event loop was blocked/ });
});

it("batches most early renewals when many locks notice a blocked event loop", async (t) => {
  const { client, calls, called } = await fake(t);
  await Promise.all(
    Array.from({ length: 200 }, (_, index) => client.lock(`lock${index}`, { ttl })),
  );
  block(ttl / 6);
  await called("Renew", 200);
  const unary = calls.Renew.slice(0, 200).filter(({ headers }) =>
    headers[":path"].endsWith("Renew"),
  );
  assert.ok(unary.length < 100, `${unary.length} unary renewals`);
});
