// The event hook, the logger, the diagnostics channel, error codes and JSON.
import assert from "node:assert/strict";
import { subscribe } from "node:diagnostics_channel";
import { describe, it } from "node:test";
import { LockLost, NotAcquired } from "raftlock";
import {
  GONE,
  GRANT,
  HANG_UP,
  SHORT_TTL as ttl,
  TOGETHER,
  TOKEN,
  aborted,
  fake,
  observed,
  refusal,
} from "./fake.mjs";

const json = (/** @type {unknown} */ value) => JSON.parse(JSON.stringify(value));

describe("events", TOGETHER, () => {
  it("ends each hold with one event", async (t) => {
    const server = await fake(t, {
      Lock: ({ resourceId }) => (resourceId === "done" ? { done: true } : GRANT),
      Unlock: ({ resourceId }) => (resourceId === "gone" ? GONE : GRANT),
    });
    const { client, summary, warnings } = observed(t, [server]);
    await client.once("job", { keep: 5000 }, () => {});
    await client.once("done", { keep: 5000 }, () => {});
    await assert.rejects((await client.lock("gone")).release(), LockLost);
    await assert.rejects(client.using("long", { maxHold: 1 }, aborted), LockLost);
    const lock = await client.lock("closed");
    await Promise.all([client.close(), lock.release()]);
    const ends = [
      "released",
      "skipped",
      "acquired",
      "not_holder",
      "acquired",
      "max_hold",
      "acquired",
      "released",
    ];
    assert.deepEqual(summary(), ["acquired", ...ends]);
    assert.deepEqual(
      warnings.map((text) => /lock (\w+) was lost/.exec(text)?.[1]),
      ["gone", "long"],
    );
  });

  it("names each server's last error in a loss", async (t) => {
    const server = await fake(t, { Renew: () => refusal("unauthenticated") });
    const { reason, message } = await aborted((await server.client.lock("a", { ttl })).signal);
    assert.equal(reason, "expired");
    assert.ok(message.includes(`${server.endpoint}: unauthenticated`), message);
  });

  it("reports one failover for all pending calls", async (t) => {
    const failing = await fake(t, { Lock: () => HANG_UP });
    const { client, events } = observed(t, [failing, await fake(t)]);
    await client.get("a");
    await Promise.all(["a", "b", "c"].map((name) => client.lock(name)));
    assert.deepEqual(
      events.filter(({ type }) => type === "failover").map(({ endpoint }) => endpoint),
      [failing.endpoint],
    );
  });

  it("survives callbacks that throw or reject", async (t) => {
    const server = await fake(t, { Renew: () => ({ revokedBy: "ann", remainingMs: "99000" }) });
    const { client, warnings } = observed(t, [server], {
      onEvent: () => Promise.reject(new Error("hook")),
    });
    const lock = await client.lock("a", { ttl, onRevoked: () => assert.fail("callback") });
    assert.equal((await aborted(lock.signal)).reason, "revoked");
    assert.match(warnings.join(), /onEvent failed: Error: hook.*onRevoked failed/s);
    const broken = () => assert.fail("logger");
    await observed(t, [server], {
      logger: { debug: broken, info: broken, warn: broken },
    }).client.using("a", () => {});
  });

  it("publishes on the diagnostics channel", async (t) => {
    /** @type {string[]} */
    const seen = [];
    subscribe(
      "raftlock",
      (event) => Object(event).names?.[0] === "published" && seen.push(json(event).token),
    );
    await (await fake(t)).client.using("published", () => {});
    assert.deepEqual(seen, [String(TOKEN), String(TOKEN)]);
  });

  it("serializes locks, holders and errors", async (t) => {
    const { client } = await fake(t, {
      GetLock: () => ({ holders: [{ owner: "ann", fencingToken: String(TOKEN) }] }),
    });
    const info = await client.get("a");
    const holder = {
      owner: "ann",
      token: TOKEN,
      mode: "exclusive",
      metadata: {},
      remaining: 0,
      done: false,
      revocation: undefined,
    };
    assert.deepEqual(info.holders, [holder]);
    assert.equal(json(info).holders[0].token, String(TOKEN));
    assert.deepEqual(json(await client.lock("a")), { names: ["a"], token: String(TOKEN) });
    const expected = {
      name: "NotAcquired",
      code: "ERR_RAFTLOCK_NOT_ACQUIRED",
      message: "busy",
      holder: "ann",
    };
    assert.deepEqual(json(new NotAcquired("busy", { holder: "ann" })), expected);
  });
});
