// The `failed` event: which calls emit it, and with which kind.
import assert from "node:assert/strict";
import { describe, it } from "node:test";
import {
  ClientClosed,
  InvalidArgument,
  NotAcquired,
  PermissionDenied,
  Unavailable,
} from "raftlock";
import { StubClient } from "raftlock/testing";
import { BUSY, GRANT, NEVER, TOGETHER, fake, observed, refusal } from "./fake.mjs";

const FULL = refusal("resource_exhausted", "QUEUE_FULL");
const work = () => {};

/** @param {Record<string, any>[]} events */
function story(events) {
  return events
    .filter(({ type }) => type !== "failover")
    .map(({ type, failure, names }) => (type === "failed" ? `${failure}:${names}` : type));
}

describe("failed acquires", TOGETHER, () => {
  for (const [kind, answer] of Object.entries({
    busy: BUSY,
    done: { done: true },
    permission_denied: refusal("permission_denied"),
    limit_reached: FULL,
    invalid_argument: refusal("invalid_argument"),
    other: refusal("failed_precondition"),
  })) {
    it(`reports ${kind} once, also for several locks and after a retry`, async (t) => {
      const server = await fake(t, {
        Lock: (_, count) => (count === 1 ? refusal("unavailable") : answer),
      });
      const { client, events } = observed(t, [server]);
      await client.tryLock(["b", "a"]).catch(() => {});
      assert.deepEqual(story(events), [`${kind}:b,a`]);
    });
  }

  it("reports an outage once", async (t) => {
    const server = await fake(t, { Lock: () => refusal("unavailable") });
    const { client, events } = observed(t, [server], { connectTimeout: 200 });
    await assert.rejects(client.tryLock("a"), Unavailable);
    assert.deepEqual(story(events), ["unavailable:a"]);
  });

  it("logs a timeout at debug level, with its wait", async (t) => {
    /** @type {string[]} */
    const lines = [];
    const logger = {
      debug: (/** @type {string} */ line) => lines.push(line),
      info() {},
      warn() {},
    };
    const { client, events } = observed(t, [await fake(t, { Lock: () => BUSY })], { logger });
    await assert.rejects(client.using("a", { wait: 50 }, work), NotAcquired);

    const waitTime = events[0]?.waitTime;
    assert.deepEqual(events, [{ type: "failed", names: ["a"], waitTime, failure: "timeout" }]);
    assert.ok(waitTime >= 50, `${waitTime} ms`);
    assert.deepEqual(lines, [`raftlock: failed to acquire a (timeout, waited ${waitTime} ms)`]);
  });

  it("reports arguments that the client rejects", async (t) => {
    const { client, events } = observed(t, [await fake(t)]);
    const wrong = /** @type {any} */ (7);
    await assert.rejects(client.lock("a", { ttl: 1 }), InvalidArgument);
    await assert.rejects(client.tryLock(["b", wrong]), InvalidArgument);
    await assert.rejects(client.using("c", wrong), InvalidArgument);
    await assert.rejects(client.lead("d", { ttl: 1 }, work), InvalidArgument);
    await assert.rejects(client.once("e", { keep: 1 }, work), InvalidArgument);
    await assert.rejects(client.once("f", { keep: 5000 }, wrong), InvalidArgument);
    await assert.rejects(client.every("g", { period: 1 }, work), InvalidArgument);
    assert.deepEqual(
      story(events),
      [..."abcdefg"].map((name) => `invalid_argument:${name}`),
    );
  });

  it("reports a job that cannot start, but no skip and no failed work", async (t) => {
    const server = await fake(t, { Lock: (_, count) => [{ done: true }, GRANT, BUSY][count - 1] });
    const { client, events } = observed(t, [server]);
    await client.once("a", { keep: 5000 }, work);
    await assert.rejects(
      client.using("a", () => Promise.reject(new NotAcquired())),
      NotAcquired,
    );
    await assert.rejects(client.once("a", { keep: 5000, wait: 0 }, work), NotAcquired);
    assert.deepEqual(story(events), ["skipped", "acquired", "released", "busy:a"]);
  });

  it("reports no wait that a signal or `close` ends", async (t) => {
    const server = await fake(t, { Lock: () => NEVER });
    const { client, events } = observed(t, [server]);
    const stop = new AbortController();
    const canceled = assert.rejects(client.lock("a", { signal: stop.signal }), Unavailable);
    const closed = assert.rejects(client.lock("b"), ClientClosed);
    await server.called("Lock", 2);

    // The reason must not be mistaken for the client's own error.
    stop.abort(new Unavailable());
    await canceled;
    await Promise.all([client.close(), closed]);
    await assert.rejects(client.lock("c"), ClientClosed);
    assert.deepEqual(story(events), []);
  });

  it("reports only the error that `lead` returns", async (t) => {
    const server = await fake(t, {
      Lock: (_, count) => (count === 1 ? FULL : refusal("permission_denied")),
    });
    const { client, events } = observed(t, [server]);
    await assert.rejects(client.lead("a", work), PermissionDenied);
    assert.deepEqual(story(events), ["permission_denied:a"]);
  });

  it("reports the stub's denials", async () => {
    /** @type {import("raftlock").LockEvent[]} */
    const events = [];
    const stub = new StubClient({ onEvent: (event) => events.push(event) });
    stub.deny("a");
    assert.equal(await stub.tryLock("a"), null);
    assert.equal(await stub.tryLock("a", { wait: 60_000 }), null);
    await stub.close();
    assert.deepEqual(story(events), ["busy:a", "timeout:a"]);
  });
});
