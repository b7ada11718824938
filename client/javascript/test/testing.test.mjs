// `raftlock/testing`. Needs `raftlock` in PATH.
import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { NotAcquired, Unavailable } from "raftlock";
import { StubClient, startServer } from "raftlock/testing";
import { TOGETHER, observed } from "./fake.mjs";

describe("the stub", TOGETHER, () => {
  it("grants, and loses a lock through the hook", async () => {
    /** @type {string[]} */
    const events = [];
    const stub = new StubClient({ onEvent: ({ type }) => events.push(type) });
    await assert.rejects(
      stub.using("a", async (signal, lock) => {
        await lock.extend(60_000);
        assert.deepEqual(
          [stub.isHeld("a"), await stub.holds("a", lock.token), (await stub.list())[0].name],
          [true, true, "a"],
        );
        stub.lose("a", "revoked");
        assert.deepEqual([stub.isHeld("a"), signal.aborted], [false, true]);
      }),
      (error) => Object(error).reason === "revoked" && !Object(error).cause,
    );
    assert.equal(await stub.every("a", { period: 60_000 }, () => {}), true);
    assert.deepEqual(events, ["acquired", "lost", "acquired", "released"]);
  });

  it("denies without sitting out a timeout, and lets other calls wait for a grant", async () => {
    const stub = new StubClient();
    stub.deny("b");
    const waiting = stub.using(["a", "b"], () => "ran");
    assert.equal(await stub.tryLock("b"), null);
    await assert.rejects(stub.lock("b", { wait: 3_600_000 }), NotAcquired);
    assert.equal(stub.isHeld("b"), false);
    stub.grant("b");
    assert.equal(await waiting, "ran");
  });

  it("watches one lock until it is closed, but no prefix", async () => {
    const stub = new StubClient();
    await assert.rejects(stub.watchAll().next(), /use startServer/);

    const watch = stub.watch("a");
    assert.equal((await watch.next()).value?.holderCount, 0);
    const lock = await stub.lock("a");
    assert.equal((await watch.next()).value?.holderCount, 1);
    await lock.release();
    await stub.close();
    assert.equal((await watch.next()).done, true);
  });

  it("elects a leader again, with a higher fencing token", async () => {
    const stub = new StubClient();
    /** @type {bigint[]} */
    const tokens = [];
    await stub.lead("a", (_, { token }) => tokens.push(token) === 1 && stub.lose("a"));
    assert.deepEqual([tokens.length, tokens[0] < tokens[1]], [2, true]);
  });

  it("closes promptly with a lock held", async () => {
    const stub = new StubClient();
    const lock = await stub.lock("a");

    const began = performance.now();
    await stub.close();
    assert.ok(performance.now() - began < 4900);
    await lock.release();
  });

  it("waits in close for a holder that stops", async () => {
    const stub = new StubClient();
    const lock = await stub.lock("a");
    lock.signal.addEventListener("abort", () => setTimeout(() => lock.release(), 10));

    await stub.close();
    assert.equal(stub.isHeld("a"), false);
  });

  it("has higher fencing tokens than an earlier stub", async () => {
    const nextToken = () => new StubClient().using("a", (_, { token }) => token);
    assert.ok((await nextToken()) < (await nextToken()));
  });
});

describe("the fixture", { timeout: TOGETHER.timeout }, () => {
  it("starts and stops a real server", async (t) => {
    const server = await startServer();
    const { client } = observed(t, [server]);
    await client.using("a", async () => assert.equal(await client.tryLock("a"), null));
    await server.stop();
    await assert.rejects(
      observed(t, [server], { connectTimeout: 100 }).client.get("a"),
      Unavailable,
    );
  });

  it("ignores the application's NODE_ID and CLUSTER_NODES", async (t) => {
    const variables = { NODE_ID: "web-1", CLUSTER_NODES: "not a list of servers" };
    t.after(() => Object.keys(variables).forEach((name) => delete process.env[name]));
    Object.assign(process.env, variables);

    const server = await startServer();
    t.after(() => server.stop());
    assert.equal(await observed(t, [server]).client.using("a", () => "held"), "held");
  });

  it("says why the server did not start", async (t) => {
    t.after(() => delete process.env.RAFTLOCK_PROGRAM);
    process.env.RAFTLOCK_PROGRAM = "/nonexistent/raftlock";
    await assert.rejects(startServer(), /cannot start \/nonexistent\/raftlock.*RAFTLOCK_PROGRAM/);
    process.env.RAFTLOCK_PROGRAM = "false";
    await assert.rejects(startServer(), /exited with code 1/);
  });
});
