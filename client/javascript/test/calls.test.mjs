// Waits, failover and watches, against servers that misbehave.
import assert from "node:assert/strict";
import { createServer as createHttpServer } from "node:http2";
import { connect, createServer } from "node:net";
import { describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { AlreadyDone, InvalidArgument, LimitReached, PermissionDenied } from "raftlock";
import {
  BUSY,
  GRANT,
  HANG_UP,
  NEVER,
  NO_BATCH,
  TOGETHER,
  TOKEN,
  clientOf,
  fake,
  listen,
  observed,
  refusal,
} from "./fake.mjs";

const state = (/** @type {number} */ queueLength, remainingMs = "9") => ({
  queueLength,
  holders: [{ fencingToken: "1", remainingMs }],
});

describe("calls", TOGETHER, () => {
  it("repeats a lost or missing answer elsewhere with the same id, and stays there", async (t) => {
    const [a, b, c] = [
      await fake(t, { Lock: () => HANG_UP }),
      await fake(t, { Lock: () => NEVER }),
      await fake(t),
    ];
    const client = clientOf(t, a, b, c);
    assert.equal((await client.tryLock("a"))?.token, TOKEN);
    assert.equal(c.calls.Lock[0].requestId, a.calls.Lock[0].requestId);
    await client.lock("b");
    assert.equal(a.calls.Lock.length, 1);
  });

  it("keeps its id through long polls, and takes a new one when the place is gone", async (t) => {
    const { client, calls, called } = await fake(t, {
      Lock: (_, count) => [{ queued: true }, BUSY][count - 1],
    });
    await client.lock("a");
    const [first, second, third] = calls.Lock;
    assert.deepEqual(
      [first.waitMs, first.answerMs, second.requestId],
      [600_000, 3000, first.requestId],
    );
    assert.notEqual(third.requestId, first.requestId);
    assert.equal((await called("Unlock")).requestId, first.requestId);
  });

  it("says that the port may be wrong", async (t) => {
    const endpoint = await listen(createHttpServer((_, response) => response.writeHead(415).end()));
    await assert.rejects(
      observed(t, [{ endpoint }], { connectTimeout: 8000 }).client.lock("a"),
      /415.*client port/,
    );
  });

  const waitTooLong = (/** @type {string} */ limit) => ({
    code: "invalid_argument",
    details: [{ debug: { metadata: { wait_ms_max: limit } } }],
  });

  for (const [kind, batchResponse] of Object.entries({ batched: undefined, unary: NO_BATCH })) {
    it(`keeps to a lowered limit of waits in ${kind} calls`, async (t) => {
      const { client, calls } = await fake(t, {
        Batch: () => batchResponse,
        Lock: (_, count) => (count === 2 ? GRANT : waitTooLong("2000")),
      });
      await client.lock("a");
      await assert.rejects(client.lock("b"), InvalidArgument);
      assert.deepEqual(
        calls.Lock.map(({ waitMs, answerMs }) => [waitMs, answerMs]),
        [
          [600_000, 3000],
          [2000, 1000],
          [2000, 1000],
        ],
      );
    });
  }

  it("fails a wait if the cluster forbids waiting", async (t) => {
    const { client, calls } = await fake(t, { Lock: () => waitTooLong("0") });
    await assert.rejects(client.lock("a"), InvalidArgument);
    assert.equal(calls.Lock.length, 1);
  });

  it("moves a wait off a server that freezes under it", async (t) => {
    const first = await fake(t, { Lock: () => NEVER });
    const endpoint = await listen(
      createServer((near) => {
        const far = connect(Number(first.endpoint.split(":")[1]), "127.0.0.1").unref();
        near.pipe(far).pipe(near);
        first.called("Lock").then(() => far.unpipe());
      }),
    );
    const next = await fake(t);
    await clientOf(t, { endpoint }, next).lock("a");
    assert.equal(next.calls.Lock[0].requestId, first.calls.Lock[0].requestId);
  });

  it("takes a cancelled wait back before close returns", async (t) => {
    const { client, calls, called } = await fake(t, { Lock: () => NEVER });
    const stop = new AbortController();
    called("Lock").then(() => stop.abort(new Error("enough")));
    await assert.rejects(client.lock("a", { signal: stop.signal }), /enough/);
    await client.close();
    assert.deepEqual(
      [calls.Unlock[0].requestId, calls.Unlock[0].fencingToken],
      [calls.Lock[0].requestId, undefined],
    );
  });

  it("waits as long as a rate limit says, at the same server", async (t) => {
    const a = await fake(t, {
      Lock: (_, count) =>
        count === 1 ? refusal("resource_exhausted", "RATE_LIMITED", "1.500s") : GRANT,
    });
    await clientOf(t, a, await fake(t)).lock("a");
    assert.ok(a.calls.Lock[1].at - a.calls.Lock[0].at > 1490);
  });

  it("moves only one call away from a busy server, also past a dead one", async (t) => {
    const a = await fake(t, {
      Lock: ({ resourceId }) => (resourceId === "a" ? refusal("unavailable", "QUEUE_BUSY") : GRANT),
    });
    const client = clientOf(t, a, await fake(t, { Lock: () => HANG_UP }), await fake(t));
    await client.lock("a");
    await client.lock("b");
    assert.equal(a.calls.Lock.at(-1)?.resourceId, "b");
  });

  it("retries UNAVAILABLE whatever its reason, and reports its message even if the last attempt is cut short", async (t) => {
    const unknownKey = {
      ...refusal("unavailable", "SOME_NEW_REASON"),
      message: "the auth token's key ID is not in the JWKS file",
    };
    const server = await fake(t, {
      Batch: (_, count) => (count < 3 ? { status: 503, body: unknownKey } : undefined),
      GetLock: (_, count) => (count === 1 ? unknownKey : NEVER),
      // Keeps the error message, and does not cause a failover.
      probe: () => ({ ...unknownKey, code: "permission_denied" }),
    });
    await server.client.lock("a");
    await assert.rejects(observed(t, [server], { connectTimeout: 7000 }).client.get("a"), {
      name: "Unavailable",
      message: /JWKS file$/,
    });
  });

  it("tells refusals apart", async (t) => {
    const { client } = await fake(t, {
      Lock: ({ resourceId }) => Object({ busy: BUSY, done: { done: true } })[resourceId],
    });
    await assert.rejects(client.lock("busy", { wait: 1 }), {
      name: "NotAcquired",
      holder: "ann",
      message: /waited 1 ms/,
    });
    assert.equal(await client.tryLock("busy"), null);
    await assert.rejects(client.lock(["a", "done"]), AlreadyDone);
    const strict = await fake(t, { Lock: ({ resourceId }) => refusal(resourceId) });
    await assert.rejects(strict.client.lock("unauthenticated"), PermissionDenied);
    await assert.rejects(strict.client.lock("resource_exhausted"), LimitReached);
  });

  it("does not wait for ever if it never reached a server", async (t) => {
    const { endpoint } = await fake(t, {}, "");
    const { client } = observed(t, [{ endpoint }], { connectTimeout: 1000 });
    await assert.rejects(client.watch("a").next(), {
      name: "Unavailable",
      message: new RegExp(`${endpoint}: `),
    });
  });

  it("gives the grant of a foreign cluster back", async (t) => {
    const ours = await fake(t, {
      Lock: (_, count) => (count === 1 ? refusal("unavailable") : GRANT),
    });
    const foreign = await fake(t, { Lock: () => ({ success: true, fencingToken: "7" }) }, "theirs");
    assert.equal((await clientOf(t, ours, foreign).lock("a")).token, TOKEN);
    assert.equal((await foreign.called("Unlock")).requestId, ours.calls.Lock[0].requestId);
  });

  it("changes to a new cluster only without locks, and not with an id that it has given back", async (t) => {
    const server = await fake(t);
    const held = await server.client.lock("a");
    server.cluster = "new";
    const next = server.client.lock("b");
    const { requestId } = await server.called("Unlock");
    await held.release();
    await next;
    assert.notEqual(server.calls.Lock.at(-1)?.requestId, requestId);
  });

  it("gives its first name back before it waits for the names in order", async (t) => {
    const { client, calls } = await fake(t, {
      Lock: (_, count) => (count === 2 ? BUSY : { success: true, fencingToken: String(count) }),
    });
    assert.equal((await client.lock(["b", "a"])).token, 4n);
    const asked = calls.Lock.map((call) => `${call.waitMs ? "wait" : "try"} ${call.resourceId}`);
    assert.deepEqual(asked, ["wait a", "try b", "wait a", "wait b"]);
    assert.ok(calls.Unlock[0].at < calls.Lock[2].at);
    assert.equal(calls.Renew.length, 2);
  });

  it("goes on with a watch, without repeats and older states", async (t) => {
    const streams = [
      [5, 1],
      [5, 1],
      [4, 0],
      [6, 2],
    ].map(([revision, waiters], index) => {
      return [
        { revision, locks: [state(waiters, String(index))] },
        { error: refusal(index < 3 ? "aborted" : "permission_denied") },
      ];
    });
    const watch = (await fake(t, { Watch: (_, count) => streams[count - 1] })).client.watch("a");
    assert.equal((await watch.next()).value?.waiterCount, 1);
    assert.equal((await watch.next()).value?.waiterCount, 2);
    await assert.rejects(watch.next(), PermissionDenied);
  });

  it("finishes a watch when the client is closed", async (t) => {
    const { client } = await fake(t, {
      Watch: (_, count) => [{ locks: [state(count < 3 ? 0 : 1)] }, { error: refusal("aborted") }],
    });
    const seen = [];
    for await (const { waiterCount } of client.watch("a")) {
      if (seen.push(waiterCount) === 2) await client.close();
    }
    assert.deepEqual(seen, [0, 1]);
  });
});

// These tests run on their own, because they would delay the timers of concurrent tests.
it("gives a release its whole time after the wait for its turn", async (t) => {
  // The last release is queued for most of the attempt timeout, so it would time out if the time in the queue counted.
  const { client, calls } = await fake(t, {
    Batch: () => NO_BATCH,
    Unlock: (_, count) => sleep(count <= 256 ? 7000 : 2000),
  });
  const locks = await Promise.all(
    Array.from({ length: 257 }, (_, index) => client.lock(String(index), { ttl: 3_600_000 })),
  );
  // Unlike `release`, `finish` may take as long as the lease.
  await Promise.all(locks.map((lock) => lock.finish(5000)));
  const names = calls.Unlock.map(({ resourceId }) => resourceId);
  const last = [...new Set(names)][256]; // a stall can cause retries of the others
  assert.equal(names.filter((name) => name === last).length, 1);
});

it("paces a burst by the answers of a slow server, and lets all of it wait", async (t) => {
  let [open, most] = [0, 0];
  const { client, called } = await fake(t, {
    async Lock({ resourceId, waitMs }) {
      if (resourceId === "free") return GRANT;
      if (waitMs) return NEVER;
      most = Math.max(most, ++open);
      await sleep(600);
      open--;
      return BUSY;
    },
  });
  for (let index = 0; index < 3 * 128; index++) client.lock("busy").catch(() => {});
  // Each caller sends a waiting request, and all but the first 128 first try without waiting.
  await called("Lock", 5 * 128);
  assert.ok(most > 0 && most <= 128, `${most} tries at once`);
  await client.lock("free");
});
