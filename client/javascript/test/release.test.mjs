// What a release reports: through `release`, `await using` and `using`.
import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { LockLost } from "raftlock";
import { StubClient } from "raftlock/testing";
import { GONE, NEVER, TOGETHER, deferred, fake, runScript } from "./fake.mjs";

const LOST = { name: "LockLost", reason: "not_holder" };

describe("release", TOGETHER, () => {
  it("rejects if the lock was lost, and so does the disposer", async (t) => {
    const { client } = await fake(t, { Unlock: () => GONE });
    const lock = await client.lock("a");

    await assert.rejects(lock.release(), LOST);
    await assert.rejects(lock.release(), LOST);
    assert.equal(lock.remaining(), 0);
    await assert.rejects((await client.lock("b"))[Symbol.asyncDispose](), LOST);
  });

  it("does not wait in the background, but reports a known loss", async (t) => {
    const unlock = deferred();
    const { client } = await fake(t, { Unlock: () => unlock.answer, Annotate: () => GONE });
    await (await client.lock("a", { backgroundRelease: true })).release();
    unlock.give();

    const lock = await client.lock("b", { backgroundRelease: true });
    await assert.rejects(lock.annotate({}), LOST);
    await assert.rejects(lock.release(), LOST);
  });

  it("does not throw a loss from the disposer that the holder has already got", async (t) => {
    const { client } = await fake(t, { Unlock: () => GONE, Annotate: () => GONE });
    /** @type {((lock: import("raftlock").Lock) => Promise<unknown>)[]} */
    const calls = [
      (lock) => lock.release(),
      (lock) => lock.finish(5000),
      (lock) => lock.annotate({}),
    ];
    for (const call of calls) {
      const lock = await client.lock("a");
      await assert.rejects(call(lock), LockLost);
      await lock[Symbol.asyncDispose]();
    }

    const stub = new StubClient();
    const checked = await stub.lock("a");
    stub.lose("a");
    assert.throws(() => checked.check(), LockLost);
    await checked[Symbol.asyncDispose]();
  });

  // This is the timeout recipe in docs/reference/clients.md.
  it("does not fail finished work whose timeout passes during an outage", async (t) => {
    const { client } = await fake(t, { Unlock: () => NEVER });
    const controller = new AbortController();

    const result = await client.using("a", { lockDelay: 5000 }, (signal) => {
      setTimeout(() => controller.abort(), 100);
      Object(AbortSignal).any([signal, controller.signal]).throwIfAborted();
      return "committed";
    });

    assert.deepEqual([result, controller.signal.aborted], ["committed", true]);
  });

  it("warns of a loss without a logger, and does not end the process unawaited", async (t) => {
    const server = await fake(t, { Unlock: () => GONE });
    const { stderr } = await runScript(`
      const lock = await new Client("${server.endpoint}").lock("a");
      lock.release();
    `);

    assert.match(stderr, /RaftLockWarning: lock a was lost: it is free/);
  });

  it("does not warn when a lock without automatic renewal expires", async (t) => {
    const server = await fake(t, {});
    const { stderr } = await runScript(`
      const lock = await new Client("${server.endpoint}").lock("a", { ttl: 1000, autoRenew: false });
      const keepAlive = setInterval(() => {}, 1000);
      lock.signal.addEventListener("abort", () => clearInterval(keepAlive));
    `);

    assert.equal(stderr, "");
  });
});
