// Slow lookups, load balancers, and servers that are frozen, partitioned or switched off.
import assert from "node:assert/strict";
import dns from "node:dns/promises";
import { once } from "node:events";
import { connect, createServer } from "node:net";
import { before, describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Connection, cancel } from "../src/connection.js";
import { timing } from "../src/timing.js";
import {
  BUSY,
  GRANT,
  HANG_UP,
  LONG,
  NEVER,
  REAL_TIMING,
  TOGETHER,
  TOKEN,
  aborted,
  clientOf,
  fake,
  listen,
  observed,
  refusal,
} from "./fake.mjs";

/** @typedef {import("./fake.mjs").Test} Test */
/** @typedef {(near: import("node:net").Socket) => void} Backend */

/** A timeout that is never reached. Each group turns on only the timeout that it tests, so it does not need to measure durations. */
const OFF = 2 * LONG;
Object.assign(timing, {
  probeTimeoutMin: REAL_TIMING.probeTimeoutMin,
  attemptTimeout: OFF,
  watchSilence: OFF,
});

const NO_LEADER = refusal("unavailable", "NO_LEADER", "0.050s");
const STATE = [{ locks: [{}] }];

/**
 * A server with one response for all requests.
 * @param {Test} test
 * @param {unknown} response
 */
function always(test, response) {
  return fake(
    test,
    Object.fromEntries(
      ["Lock", "Renew", "Unlock", "Watch", "probe"].map((method) => [method, () => response]),
    ),
  );
}

/**
 * @param {{ endpoint: string }} server
 * @returns {Backend}
 */
function to({ endpoint }) {
  return (near) => {
    const far = connect(Number(endpoint.split(":")[1]), "127.0.0.1")
      .unref()
      .on("error", () => near.destroy());
    near.pipe(far).pipe(near);
  };
}

/** @type {Backend} */
const blackHole = (near) => {
  near.resume(); // so that the balancer notices when the client gives up
};

/**
 * A simulated load balancer. Each new connection goes to the next backend, and the last backend gets all further connections.
 * @param {Backend[]} backends
 */
async function balancer(...backends) {
  const state = { endpoint: "", dials: 0, open: 0 };
  state.endpoint = await listen(
    createServer((near) => {
      state.open++;
      near.on("close", () => state.open--);
      backends[Math.min(state.dials++, backends.length - 1)](near);
    }),
  );
  return state;
}

describe("failover", TOGETHER, () => {
  it("does not count a slow lookup as the silence of a server", async (t) => {
    Object.assign(dns, { lookup: () => sleep(11_000, [{ address: "127.0.0.1" }]) });
    const name = { endpoint: (await fake(t)).endpoint.replace("127.0.0.1", "slow.test") };
    const broken = await balancer((near) => near.destroy());
    const slow = (/** @type {{ endpoint: string }[]} */ ...servers) =>
      observed(t, servers, { connectTimeout: 10_000 }).client;
    await Promise.all([slow(name).tryLock("a"), slow(name).get("a"), slow(broken, name).lock("a")]);
  });

  for (const [fault, response] of Object.entries({ leaderless: NO_LEADER, frozen: NEVER })) {
    it(`moves a wait and a watch off a ${fault} server behind one address`, async (t) => {
      const [bad, good] = [
        to(await always(t, response)),
        to(await fake(t, { Watch: () => STATE })),
      ];
      const [waiter, watcher] = [
        clientOf(t, await balancer(bad, good)),
        clientOf(t, await balancer(bad, good)),
      ];
      await Promise.all([waiter.lock("a"), watcher.watch("a").next()]);
    });

    it(`moves renewals off a ${fault} server behind one address`, async (t) => {
      const good = await fake(t);
      const lock = await clientOf(
        t,
        await balancer(to(good), to(await always(t, response)), to(good)),
      ).lock("a", { ttl: 18_000 });
      // Wait for the second renewal, because the first reuses the connection on which the lock was acquired.
      await Promise.race([good.called("Renew", 2), aborted(lock.signal)]);
      lock.check();
    });
  }

  it("paces reconnects, and closes old connections", async (t) => {
    const address = await balancer(to(await always(t, NO_LEADER)));
    const [client, began] = [clientOf(t, address), performance.now()];
    for (let index = 0; index < 10; index++) client.watch("a").next();
    while (address.dials < 4 || address.open === address.dials) await sleep(20);
    assert.ok(address.dials <= 2 + (performance.now() - began) / 500, `${address.dials} dials`);
  });

  it("finds the frozen server of a watch by pings", async (t) => {
    let isFrozen = false;
    const a = await fake(t, { Watch: () => STATE });
    const b = await fake(t, {
      Watch: () => (isFrozen ? [{ locks: [{ queueLength: 1 }] }] : NO_LEADER),
    });
    /** @type {import("node:net").Socket[]} */
    const sockets = [];
    const address = await balancer((near) => {
      sockets.push(near);
      if (!isFrozen) to(a)(near);
    });
    const watch = clientOf(t, address, b).watch("a");
    await watch.next();
    isFrozen = true;
    for (const socket of sockets) socket.unpipe();
    assert.equal((await watch.next()).value?.waiterCount, 1);
  });

  it("moves a wait off a silent server without cancelling its call", async (t) => {
    const a = await always(t, NEVER);
    let wasCancelled;
    const b = await fake(t, {
      async Lock(_, count) {
        wasCancelled = (await a.called("Lock")).stream.closed;
        return count < 3 ? sleep(50, { queued: true }) : GRANT;
      },
    });
    await clientOf(t, a, b).lock("a");
    const [{ requestId, stream }] = a.calls.Lock;
    assert.deepEqual([wasCancelled, b.calls.Lock[0].requestId], [false, requestId]);
    // The first call is canceled after the grant, when that is harmless.
    if (!stream.closed) await once(stream, "close");
  });

  it("counts a late grant from its own attempt", async (t) => {
    const b = await fake(t, { Lock: () => NEVER, Renew: () => NEVER });
    const grant = () => b.called("Lock").then(() => GRANT);
    const a = await fake(t, {
      Lock: (_, count) => (count === 1 ? grant() : NEVER),
      Renew: () => NEVER,
      probe: () => NEVER,
    });
    const lock = await clientOf(t, a, b).lock("a", { ttl: 1_000_000 });
    assert.equal(lock.token, TOKEN);
    const elapsed = performance.now() - a.calls.Lock[0].at;
    assert.ok(lock.remaining() <= Math.ceil(900_000 - elapsed));
    assert.equal(a.calls.Unlock.length + b.calls.Unlock.length, 0);
  });

  it("takes back the open attempt of a try that was refused elsewhere", async (t) => {
    const a = await always(t, NEVER);
    const b = await fake(t, { Lock: () => a.called("Lock").then(() => BUSY) });
    assert.equal(await clientOf(t, a, b).tryLock("a"), null);
    assert.equal((await b.called("Unlock")).requestId, a.calls.Lock[0].requestId);
  });

  it("shares probes between waiters, and sends none when idle", async (t) => {
    const { client, calls, called } = await fake(t, {
      Lock: () => NEVER,
      probe: () => refusal("permission_denied"),
    });
    const [stop, began] = [new AbortController(), performance.now()];
    const waits = Promise.allSettled(
      Array.from({ length: 20 }, () => client.lock("a", { signal: stop.signal })),
    );
    assert.equal((await called("probe", 2)).resourceId, "a");
    stop.abort();
    await waits;
    assert.ok(calls.probe.length <= 1 + (performance.now() - began) / 500);
    for (let before = 0; before < calls.probe.length; await sleep(1500, 0, t)) {
      before = calls.probe.length;
    }
  });

  it("adapts its probes to a slow network", async (t) => {
    // A watch is canceled when a probe fails, so it starts only once the probe timeout has adapted.
    await (await fake(t, { Watch: () => sleep(1500, STATE), probe: () => sleep(1500, {}) })).client
      .watch("a")
      .next();
  });

  it("keeps a read open after a failed probe", async (t) => {
    /** @type {Awaited<ReturnType<typeof fake>>} */
    const server = await fake(t, {
      GetLock: (_, count) =>
        count === 1 ? server.called("GetLock", 2).then(() => ({ queueLength: 7 })) : NEVER,
      probe: () => NEVER,
    });
    assert.equal((await server.client.get("a")).waiterCount, 7);
  });

  it("resets no stream inside a callback of HTTP/2, which would corrupt Node's heap", async (t) => {
    const { endpoint } = await fake(t, { Watch: () => STATE });
    const connection = new Connection(
      `http://${endpoint}`,
      connect(Number(endpoint.split(":")[1]), "127.0.0.1"),
      () => {},
      true,
    );
    const stream = connection.request(
      { ":method": "POST", ":path": "/raftlock.v1.RaftLock/Watch" },
      "{}",
    );
    const keepAlive = setInterval(() => {}, 1000);
    t.after(() => clearInterval(keepAlive));
    await once(stream, "response");
    cancel(stream);
    connection.close("enough");
    assert.deepEqual([stream.closed, stream.destroyed], [false, false]);
    await new Promise((resolve) => stream.on("close", resolve));
  });

  it("keeps a watch open after a GOAWAY", async (t) => {
    const { client, called } = await fake(t, {
      Watch: (_, count) => (count === 1 ? STATE : HANG_UP),
    });
    await client.watch("a").next();
    const { session, stream } = await called("Watch");
    session.goaway();
    await sleep(5500);
    assert.equal(stream.closed, false);
  });
});

describe("dials", TOGETHER, () => {
  before(() =>
    Object.assign(timing, { probeTimeoutMin: OFF, staggerDelay: REAL_TIMING.staggerDelay }),
  );

  it("dials one address again while a dial hangs", async (t) => {
    const server = await fake(t);
    let openAtRedial = 0;
    /** @type {Awaited<ReturnType<typeof balancer>>} */
    const address = await balancer(blackHole, (near) => {
      openAtRedial ||= address.open;
      to(server)(near);
    });
    await clientOf(t, address).lock("a");
    assert.equal(openAtRedial, 2);
  });

  for (const [fault, broken] of Object.entries({
    fail: /** @type {Backend} */ ((near) => near.destroy()),
    hang: blackHole,
  })) {
    it(`keeps the old connection through an outage in which new ones ${fault}`, async (t) => {
      const server = await fake(t, { Lock: () => (address.dials < 3 ? NO_LEADER : GRANT) });
      /** @type {Awaited<ReturnType<typeof balancer>>} */
      const address = await balancer(to(server), broken);
      await clientOf(t, address).lock("a");
    });
  }

  it("passes over a black-holed first endpoint while its dial still hangs", async (t) => {
    const hole = await balancer(blackHole);
    await clientOf(t, hole, await fake(t)).lock("a");
    assert.ok(
      hole.dials > 0 && hole.open === hole.dials,
      `${hole.open} of ${hole.dials} dials are open`,
    );
  });
});
