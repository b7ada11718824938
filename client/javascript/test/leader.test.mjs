// The move to the leader: where watches open afterward.
import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { TOGETHER, clientOf, fake, refusal } from "./fake.mjs";

/** @typedef {import("./fake.mjs").Test} Test */
/** @typedef {import("raftlock").Client} Client */

const NOT_LEADER = refusal("unavailable", "NOT_LEADER");

/**
 * Keeps the client busy until its Lock calls reach `leader`.
 * @param {Client} client
 * @param {Awaited<ReturnType<typeof fake>>} leader
 * @param {AbortSignal} signal
 */
async function moveTo(client, leader, signal) {
  const before = leader.calls.Lock.length;
  while (leader.calls.Lock.length === before) {
    const names = Array.from({ length: 10 }, (_, index) => `lock-${index}`);
    await Promise.all(names.map((name) => client.using(name, () => {})));
    await sleep(20, undefined, { signal });
  }
}

/**
 * A client of the servers A, B and C that has started on A, and has moved to C. Each server's
 * watches report its name as the holder.
 * @param {Test & { signal: AbortSignal }} test
 */
async function moved(test) {
  const roles = { leader: "C", leaderless: "" };

  /** @param {string} name */
  function serve(name) {
    const lock = { resourceId: "a", holderCount: 1, holders: [{ owner: name, fencingToken: "1" }] };
    return fake(test, {
      probe: () => (roles.leader === name ? {} : NOT_LEADER),
      Watch: () => (roles.leaderless === name ? refusal("unavailable") : [{ locks: [lock] }]),
    });
  }

  const a = await serve("A");
  const b = await serve("B");
  const c = await serve("C");
  const client = clientOf(test, a, b, c);
  await moveTo(client, c, test.signal);
  return { a, c, client, roles };
}

/**
 * The name of the server that serves a new watch.
 * @param {ReturnType<Client["watch"]>} watch
 */
async function serverOf(watch) {
  const { value } = await watch.next();
  await watch.return();
  return value?.holders[0].owner;
}

describe("after a move to the leader", TOGETHER, () => {
  it("opens new watches on the earlier server", async (t) => {
    const { c, client } = await moved(t);

    assert.equal(await serverOf(client.watch("a")), "A");
    assert.equal(await serverOf(client.watchAll()), "A");
    await client.get("a");
    assert.equal(c.calls.GetLock.length, 1);
  });

  it("fails watches over without moving other calls", async (t) => {
    const { c, client, roles } = await moved(t);

    roles.leaderless = "A";
    assert.equal(await serverOf(client.watch("a")), "B");
    roles.leaderless = "";
    assert.equal(await serverOf(client.watch("a")), "B");
    await client.get("a");
    assert.equal(c.calls.GetLock.length, 1);
  });

  it("opens no new watch on a server that has become the leader", async (t) => {
    const { a, client, roles } = await moved(t);

    roles.leader = "A";
    await moveTo(client, a, t.signal);
    assert.equal(await serverOf(client.watch("a")), "C");
  });
});
