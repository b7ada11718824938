// The search for the leader, and where watches open after the move.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { connect, createServer } from "node:net";
import { describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { timing } from "../src/timing.js";
import { LONG, TOGETHER, clientOf, fake, listen, refusal } from "./fake.mjs";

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

/**
 * An address that drops connection attempts: its process never accepts one, and its queue is full.
 * @param {Test} test
 */
async function blackHole(test) {
  const listener = spawn(
    process.execPath,
    [
      "-e",
      `
    const server = require("node:net").createServer();
    server.listen({ host: "127.0.0.1", port: 0, backlog: 1 }, () => {
      require("node:fs").writeSync(1, String(server.address().port));
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ${2 * LONG});
      process.exit();
    });
  `,
    ],
    { stdio: ["ignore", "pipe", "inherit"] },
  );
  test.after(() => listener.kill());
  const [output] = await once(listener.stdout, "data");
  const port = Number(output);

  // Linux queues one connection more than the backlog.
  for (let queued = 0; queued < 2; queued++) {
    const socket = connect(port, "127.0.0.1").on("error", () => {});
    test.after(() => socket.destroy());
    await once(socket, "connect");
  }
  return `127.0.0.1:${port}`;
}

/**
 * Runs a script that stays busy until its search dials `endpoint`, and then ends without `close`.
 * Its connections have no timeout, so it never exits if it waits for one.
 * @param {Test} test
 * @param {string} endpoint
 * @param {Record<string, number>} timeouts
 */
async function exitsDuringSearch(test, endpoint, timeouts) {
  const follower = await fake(test, { probe: () => NOT_LEADER });
  const script = spawn(
    process.execPath,
    [
      "-e",
      `
    const { Socket } = require("node:net");
    const { Client } = require("raftlock");
    Object.assign(require("./src/timing.js").timing, ${JSON.stringify({ ...timing, ...timeouts })});
    globalThis.setInterval = () => ({ unref() {} });

    let hasDialed = false;
    const { connect } = Socket.prototype;
    Socket.prototype.connect = function (...options) {
      hasDialed ||= options.flat()[0].port === ${endpoint.split(":")[1]};
      return connect.apply(this, options);
    };

    const client = new Client("${follower.endpoint},${endpoint}", { connectTimeout: ${LONG} });
    (async () => {
      while (!hasDialed) await client.using("a", () => {});
    })();
  `,
    ],
    { cwd: new URL("..", import.meta.url), stdio: ["ignore", "inherit", "inherit"] },
  );
  test.after(() => script.kill());

  const [code] = await once(script, "exit");
  assert.equal(code, 0);
}

describe("the search for the leader", TOGETHER, () => {
  const linuxOnly = { skip: process.platform !== "linux" };

  it("lets a script exit while an address drops packets", linuxOnly, async (t) => {
    await exitsDuringSearch(t, await blackHole(t), {});
  });

  it("lets a script exit while a server is frozen", async (t) => {
    const frozen = await listen(createServer());
    await exitsDuringSearch(t, frozen, { searchConnectLimit: 2 * LONG });
  });

  it("waits for a handshake that takes longer than a TCP connect may", async (t) => {
    const follower = await fake(t, { probe: () => NOT_LEADER });
    const leader = await fake(t);
    const endpoint = await listen(
      createServer(async (near) => {
        await sleep(timing.searchConnectLimit * 1.5);
        const far = connect(Number(leader.endpoint.split(":")[1]), "127.0.0.1").unref();
        far.on("error", () => near.destroy());
        near.pipe(far).pipe(near);
      }),
    );

    await moveTo(clientOf(t, follower, { endpoint }), leader, t.signal);
  });
});
