// Pins the order in which a call tries the servers A, B and C. Go and Java have the same six cases,
// in server_order_test.go and ServerOrderChecks.java. Change them together.
import assert from "node:assert/strict";
import { once } from "node:events";
import { connect } from "node:net";
import { beforeEach, describe, it } from "node:test";
import { timing } from "../src/timing.js";
import { GRANT, LONG, NEVER, REAL_TIMING, clientOf, fake, refusal } from "./fake.mjs";

/** @typedef {import("./fake.mjs").Test} Test */

/** A timeout that is never reached. */
const OFF = 2 * LONG;
const NO_LEADER = refusal("unavailable", "NO_LEADER", "0.050s");
const QUEUE_BUSY = refusal("unavailable", "QUEUE_BUSY", "0.050s");
const RATE_LIMITED = refusal("resource_exhausted", "RATE_LIMITED", "0.050s");

/**
 * Starts the three servers. Lock attempts get `responses` in turn, whichever server they reach.
 * Once the responses are used up, every attempt succeeds.
 * @param {Test} test
 * @param {unknown[]} responses
 */
async function scripted(test, responses) {
  let order = "";

  /** @param {string} name */
  function serve(name) {
    return fake(test, {
      Lock() {
        order += name;
        return responses.shift() ?? GRANT;
      },
      probe() {
        timing.probeTimeoutMin = OFF; // Only this probe times out, however slow the machine is.
        return NEVER;
      },
    });
  }

  /**
   * Acquires a lock, and returns the servers that got an attempt, in order.
   * @param {import("raftlock").Client} client
   */
  async function orderOfLock(client) {
    order = "";
    await client.lock("a");
    return order;
  }

  return { a: await serve("A"), b: await serve("B"), c: await serve("C"), orderOfLock };
}

/**
 * An address that refuses connections. It is the local end of a connection to `server`, so no other
 * test can listen there.
 * @param {Test} test
 * @param {{ endpoint: string }} server
 */
async function refusing(test, server) {
  const [host, port] = server.endpoint.split(":");
  const socket = connect({ host, port: Number(port), localAddress: host });
  test.after(() => socket.destroy());
  await once(socket, "connect");
  return { endpoint: `${host}:${socket.localPort}` };
}

// The cases change the shared timeouts, so they run one at a time.
describe("the order of attempts when a server is", { timeout: LONG }, () => {
  beforeEach(() => {
    Object.assign(timing, REAL_TIMING, {
      probeTimeoutMin: OFF,
      staggerDelay: OFF,
      attemptTimeout: OFF,
    });
  });

  // The clients differ in how long they skip A, and all are right. Go and JavaScript skip it for a
  // second. Java skips it until it responds to a probe.
  it("frozen", async (t) => {
    timing.probeTimeoutMin = REAL_TIMING.probeTimeoutMin;
    timing.avoidFrozen = OFF;
    const responses = [NEVER, NO_LEADER, NO_LEADER, NO_LEADER, NO_LEADER];
    const { a, b, c, orderOfLock } = await scripted(t, responses);
    const client = clientOf(t, a, b, c);

    assert.equal(await orderOfLock(client), "ABCBCB");
    assert.equal(await orderOfLock(client), "B");
  });

  it("refusing connections", async (t) => {
    const { a, b, c, orderOfLock } = await scripted(t, [NO_LEADER, NO_LEADER]);
    const client = clientOf(t, await refusing(t, a), b, c);

    assert.equal(await orderOfLock(client), "BCB");
    assert.equal(await orderOfLock(client), "B");
  });

  it("without a leader", async (t) => {
    const responses = [NO_LEADER, NO_LEADER, NO_LEADER, NO_LEADER];
    const { a, b, c, orderOfLock } = await scripted(t, responses);
    const client = clientOf(t, a, b, c);

    assert.equal(await orderOfLock(client), "ABCAB");
    assert.equal(await orderOfLock(client), "B");
  });

  // Only the rejected call moves on. It does not return to A early when B fails.
  it("QUEUE_BUSY", async (t) => {
    const responses = [QUEUE_BUSY, NO_LEADER, QUEUE_BUSY, QUEUE_BUSY];
    const { a, b, c, orderOfLock } = await scripted(t, responses);
    const client = clientOf(t, a, b, c);

    assert.equal(await orderOfLock(client), "ABCAB");
    assert.equal(await orderOfLock(client), "A");
  });

  it("rate limited", async (t) => {
    const { a, b, c, orderOfLock } = await scripted(t, [RATE_LIMITED, RATE_LIMITED]);
    const client = clientOf(t, a, b, c);

    assert.equal(await orderOfLock(client), "AAA");
    assert.equal(await orderOfLock(client), "A");
  });

  // A's error tells the client its cluster ID, so B's grant does not count.
  it("of another cluster", async (t) => {
    const { a, b, c, orderOfLock } = await scripted(t, [NO_LEADER, GRANT]);
    b.cluster = "theirs";
    const client = clientOf(t, a, b, c);

    assert.equal(await orderOfLock(client), "ABC");
    assert.equal(await orderOfLock(client), "C");
  });

  it("frozen, and then the only one that serves", async (t) => {
    timing.probeTimeoutMin = REAL_TIMING.probeTimeoutMin;
    const a = await fake(t, {
      Lock: (_, count) => (count === 1 ? NEVER : GRANT),
      probe: () => NEVER,
    });
    const leaderless = { Lock: () => NO_LEADER };

    await clientOf(t, a, await fake(t, leaderless), await fake(t, leaderless)).lock("a");
  });
});
