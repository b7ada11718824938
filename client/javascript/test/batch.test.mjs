// Batch calls and background releases.
import assert from "node:assert/strict";
import { once } from "node:events";
import { describe, it } from "node:test";
import { InvalidArgument, PermissionDenied } from "raftlock";
import { BACKGROUND_MAX } from "../src/releases.js";
import {
  GRANT,
  NEVER,
  NO_BATCH,
  RAW,
  TOGETHER,
  TOKEN,
  aborted,
  deferred,
  fake,
  refusal,
} from "./fake.mjs";

/** @typedef {import("./fake.mjs").Json} Json */

const names = (/** @type {number} */ count) =>
  Array.from({ length: count }, (_, index) => String(index));
const line = (/** @type {Json[]} */ ...results) => `${JSON.stringify({ results })}\n`;
const isUnary = (/** @type {Json} */ call) => !call.headers[":path"].endsWith("/Batch");
const background = { backgroundRelease: true };

/** Starts a server that leaves the response to its first Batch call to the test. */
async function scripted(
  /** @type {import("./fake.mjs").Test} */ test,
  /** @type {string[]} */ ...locks
) {
  const server = await fake(test, { Batch: (_, count) => (count === 1 ? RAW : undefined) });
  const results = locks.map((name) => server.client.tryLock(name));
  const { stream, operations } = await server.called("Batch");
  assert.equal(operations.length, locks.length);
  stream.respond({ ":status": 200, "raftlock-cluster-id": "ours" });
  return { ...server, results, stream, operations };
}

describe("batches", TOGETHER, () => {
  it("shares calls between operations of one kind, within the limits", async (t) => {
    const { client, calls } = await fake(t);
    const metadata = { text: "é".repeat(2000) };
    const locks = await Promise.all(
      names(600).map((name, index) => client.lock(name, index < 40 ? { metadata } : {})),
    );
    await Promise.all(locks.map((lock) => lock.release()));
    assert.ok(calls.Batch.length < 120, `${calls.Batch.length} calls`);
    assert.ok(![...calls.Lock, ...calls.Unlock].some(isUnary));
    for (const { operations } of calls.Batch) {
      assert.ok(
        operations.length <= 256 && Buffer.byteLength(JSON.stringify({ operations })) < 60 * 1024,
      );
      assert.equal(new Set(operations.flatMap(Object.keys)).size, 1);
    }
  });

  it("delivers results as they arrive: out of order, split across reads, and without default fields", async (t) => {
    const {
      results: [a, b, c],
      stream,
    } = await scripted(t, "a", "b", "c");
    const last = Buffer.from(
      line({ index: 1, error: { code: "permission_denied", message: "é" } }, { lock: {} }),
    );
    const cut = last.indexOf("é") + 1;
    const first = Buffer.from(
      line({ index: 2, lock: GRANT }, { index: 2, lock: {} }, { index: 9 }),
    );
    stream.write(Buffer.concat([first, last.subarray(0, cut)]));
    assert.equal((await c)?.token, TOKEN);
    stream.end(last.subarray(cut));
    await assert.rejects(b, new PermissionDenied("é"));
    assert.equal(await a, null);
  });

  for (const [fault, end] of Object.entries({
    "is reset": (/** @type {Json} */ stream) => stream.close(2),
    "ends early": (/** @type {Json} */ stream) => stream.end(),
    "ends within a line": (/** @type {Json} */ stream) => stream.end('{"results":[{"index":1,'),
    "ends with an error": (/** @type {Json} */ stream) =>
      stream.end(`${JSON.stringify({ error: refusal("resource_exhausted") })}\n`),
  })) {
    it(`retries only the unanswered operations of a call that ${fault}`, async (t) => {
      const {
        results: [a, b],
        stream,
        operations,
        calls,
      } = await scripted(t, "a", "b");
      stream.write(line({ lock: GRANT }));
      await a;
      end(stream);
      assert.equal((await b)?.token, TOKEN);
      assert.deepEqual(
        calls.Lock.map(({ requestId }) => requestId),
        [operations[1].lock.requestId],
      );
    });
  }

  for (const rejection of [NO_BATCH, { status: 403, body: "Forbidden" }, { status: 405 }]) {
    it(`falls back to unary calls after HTTP ${rejection.status}, and remembers that`, async (t) => {
      const { client, calls } = await fake(t, { Batch: () => rejection });
      await Promise.all([client.lock("a"), client.lock("b")]);
      await client.lock("c");
      assert.equal(calls.Batch.length, 1);
      assert.deepEqual(calls.Lock.map(isUnary), [true, true, true]);
    });
  }

  it("does not fall back when the server itself denies the call", async (t) => {
    const { client, calls } = await fake(t, {
      Batch: () => ({ status: 403, body: refusal("permission_denied") }),
    });
    await assert.rejects(client.lock("a"), PermissionDenied);
    assert.equal(calls.Lock.length, 0);
  });

  it("lets bad input fail only its own caller", async (t) => {
    const invalid = refusal("invalid_argument");
    const { client, calls } = await fake(t, {
      Batch: ({ operations }) =>
        JSON.stringify(operations).includes("\\ud800") ? { status: 400, body: invalid } : undefined,
      Lock: ({ resourceId }) => (resourceId === "good" ? GRANT : invalid),
    });
    const bad = [
      client.lock("\ud800"),
      client.lock("huge", { metadata: { text: "x".repeat(70_000) } }),
    ];
    await Promise.all([
      client.lock("good"),
      ...bad.map((lock) => assert.rejects(lock, InvalidArgument)),
    ]);
    assert.equal(calls.Batch[0].operations.length, 2);
    await client.lock("good");
    assert.ok(!isUnary(calls.Lock[3]));
  });

  it("lets no parked wait delay other operations", async (t) => {
    const { client, calls, called } = await fake(t, {
      Lock: ({ resourceId }) => (resourceId === "free" ? GRANT : NEVER),
    });
    for (const name of names(40)) {
      client.lock(name).catch(() => {});
      await called("Lock", calls.Lock.length + 1);
    }
    await client.lock("free");
    assert.ok(!calls.Lock[0].stream.closed);
  });

  it("keeps the neighbors of a canceled wait waiting, unlocks its late grant, and drops the call after the last caller", async (t) => {
    const grant = deferred();
    const { client, calls, called } = await fake(t, {
      Lock: ({ resourceId }) => (resourceId === "a" ? grant.answer : NEVER),
    });
    const stops = [new AbortController(), new AbortController()];
    const [a, b] = ["a", "b"].map((name, index) =>
      client.lock(name, { signal: stops[index].signal }),
    );
    const { stream } = await called("Lock", 2);
    stops[0].abort();
    await assert.rejects(a, { name: "AbortError" });
    assert.equal((await called("Unlock")).requestId, calls.Lock[0].requestId);
    grant.give();
    const { resourceId, fencingToken } = await called("Unlock", 2);
    assert.deepEqual(
      [resourceId, fencingToken, stream.closed, calls.Lock.length],
      ["a", String(TOKEN), false, 2],
    );
    stops[1].abort();
    await Promise.all([assert.rejects(b), once(stream, "close")]);
  });

  it("does not unlock a held lock when a canceled copy of its request is granted", async (t) => {
    const [copy, neighbor] = [deferred(), deferred()];
    const { client, calls } = await fake(t, {
      Lock: (_, count) => [copy.answer, neighbor.answer][count - 1],
    });
    // The `tryLock` attempt times out and is retried, while the waiting `lock` keeps the Batch call open.
    const [a, b] = [client.tryLock("a"), client.lock("b")];
    await a;
    copy.give();
    neighbor.give();
    await (await b).release();
    assert.deepEqual(
      calls.Unlock.map(({ resourceId }) => resourceId),
      ["b"],
    );
  });

  it("unlocks a stale copy of a request that is granted again after the hold has ended", async (t) => {
    const [copy, neighbor] = [deferred(), deferred()];
    const { client, called } = await fake(t, {
      Lock: (_, count) =>
        [copy.answer, neighbor.answer][count - 1] ?? { ...GRANT, fencingToken: "9" },
    });
    const [a, b] = [client.tryLock("a"), client.lock("b")];
    await a;
    copy.give({ ...GRANT, fencingToken: "10" });
    neighbor.give();
    await (await b).release();
    const { resourceId, fencingToken } = await called("Unlock");
    assert.deepEqual([resourceId, fencingToken], ["a", "10"]);
  });
});

describe("background releases", TOGETHER, () => {
  it("returns before the response, and is not overtaken by the next acquire of its name", async (t) => {
    const unlock = deferred();
    const { client, calls, called } = await fake(t, { Unlock: () => unlock.answer });
    const signal = await client.using("a", background, (given) => given);
    assert.ok(signal.aborted);
    const next = client.tryLock("a");
    await assert.rejects(client.lock(["z", "a"], { signal: AbortSignal.timeout(1) }), {
      name: "TimeoutError",
    });
    await Promise.all([called("Unlock"), client.lock("b")]);
    assert.deepEqual(
      calls.Lock.map(({ resourceId }) => resourceId),
      ["a", "b"],
    );
    unlock.give();
    assert.ok(await next);
  });

  it("is retried, and awaited by close", async (t) => {
    const { client, calls } = await fake(t, {
      Unlock: (_, count) => (count === 1 ? refusal("unavailable") : GRANT),
    });
    await (await client.lock("a", background)).release();
    assert.equal(calls.Unlock.length, 0);
    await client.close();
    assert.equal(calls.Unlock.length, 2);
  });

  it("does not apply to a done mark", async (t) => {
    const { client } = await fake(t, { Unlock: () => ({}) });
    await assert.rejects(
      client.once("a", { keep: 5000, ...background }, () => {}),
      { name: "MayRunAgain" },
    );
  });

  it("has a signal that aborts whenever it is first read", async (t) => {
    const { client } = await fake(t);
    const [early, late] = [
      { ...(await client.lock("a", background)) },
      await client.lock("b", background),
    ];
    client.close();
    assert.deepEqual(
      [(await aborted(early.signal)).name, late.signal.reason.name],
      ["ClientClosed", "ClientClosed"],
    );
  });
});

// This test runs on its own, because it would delay the timers of concurrent tests.
it("makes a background release wait at the bound", async (t) => {
  const unlock = deferred();
  const { client, called } = await fake(t, { Unlock: () => unlock.answer });
  const [last, ...locks] = await Promise.all(
    names(BACKGROUND_MAX + 1).map((name) => client.lock(name, background)),
  );
  await Promise.all(locks.map((lock) => lock.release()));
  const released = last.release().then(() => "released");
  assert.equal(
    await Promise.race([released, called("Unlock", BACKGROUND_MAX + 1).then(() => "pending")]),
    "pending",
  );
  unlock.give();
  await released;
});
