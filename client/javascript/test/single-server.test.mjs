// Endpoints that include a server that is alone in its cluster.
import assert from "node:assert/strict";
import dns from "node:dns/promises";
import { connect, createServer } from "node:net";
import { describe, it } from "node:test";
import { timing } from "../src/timing.js";
import { LONG, TOGETHER, clientOf, deferred, fake, listen, observed } from "./fake.mjs";

const HEADER = "raftlock-no-single-server";
const REAL_SURVEY_LIMIT = timing.surveyLimit;
// A stalled machine must not make a server look silent.
timing.surveyLimit = LONG;

/**
 * @param {import("./fake.mjs").Test} test
 * @param {string} cluster
 * @param {Parameters<typeof fake>[1]} [script]
 */
async function alone(test, cluster, script) {
  return Object.assign(await fake(test, script, cluster), { isAlone: true });
}

/** A server that accepts connections, and never responds. */
async function silent() {
  return { endpoint: await listen(createServer((socket) => socket.resume())) };
}

/** A server that drops every connection. */
async function down() {
  return { endpoint: await listen(createServer((socket) => socket.destroy())) };
}

describe("a single server among several endpoints", TOGETHER, () => {
  it("grants nothing if the others are alone too, and names the remedy", async (t) => {
    const servers = await Promise.all(["x", "y"].map((cluster) => alone(t, cluster)));
    const [x, y] = servers;
    const { client } = observed(t, servers, { connectTimeout: undefined });
    const remedy = "start the servers as one cluster with --seeds, or list only one of them";
    const message =
      `cluster unavailable: ${x.endpoint}: is alone in cluster x, but ${y.endpoint} belongs to cluster y; ${remedy}; ` +
      `${y.endpoint}: is alone in cluster y, but ${x.endpoint} belongs to cluster x; ${remedy}`;

    const calls = [client.lock("a"), client.get("a"), client.watch("a").next()];
    await Promise.all(calls.map((call) => assert.rejects(call, { name: "Unavailable", message })));
    await client.close();

    for (const { calls } of servers) {
      assert.deepEqual([calls.Lock, calls.Unlock, calls.GetLock, calls.Watch], [[], [], [], []]);
      const probes = calls.rejected.filter(({ headers }) => headers["raftlock-no-forward"]);
      assert.equal(probes.length, 1);
    }
  });

  it("is skipped in favor of a larger cluster", async (t) => {
    const [stray, member] = [await alone(t, "x"), await fake(t)];
    await clientOf(t, stray, member).using("a", () => {});

    assert.deepEqual([stray.calls.Lock.length, member.calls.Lock.length], [0, 1]);
  });

  it("is compared with a name that resolves late", async (t) => {
    const lookup = deferred();
    t.mock.method(dns, "lookup", () => lookup.answer);
    const [stray, member, witness] = [await alone(t, "x"), await fake(t), await alone(t, "x")];
    const named = { endpoint: member.endpoint.replace("127.0.0.1", "late.test") };

    const locked = clientOf(t, stray, named, witness).lock("a");
    await Promise.race([witness.called("rejected"), locked]);
    lookup.give([{ address: "127.0.0.1" }]);
    await locked;

    assert.deepEqual([stray.calls.Lock.length, member.calls.Lock.length], [0, 1]);
  });

  it("is used under two addresses, after one survey and without an event", async (t) => {
    const server = await alone(t, "x");
    const port = Number(server.endpoint.split(":")[1]);
    const proxy = createServer((near) => {
      const far = connect(port, "127.0.0.1").unref();
      near.pipe(far.on("error", () => near.destroy())).pipe(near);
    });
    const { client, summary, warnings } = observed(t, [server, { endpoint: await listen(proxy) }]);

    await Promise.all(["a", "b", "c"].map((name) => client.lock(name)));

    const probes = server.calls.rejected.filter(({ headers }) => headers["raftlock-no-forward"]);
    assert.equal(probes.length, 1);
    assert.equal(server.calls.Lock.length, 3);
    assert.deepEqual([summary(), warnings], [["acquired", "acquired", "acquired"], []]);
  });

  it("finishes the survey for other calls if one is canceled", async (t) => {
    const probe = deferred();
    const [stray, member] = [await alone(t, "x"), await fake(t, { probe: () => probe.answer })];
    const client = clientOf(t, stray, member);
    const stop = new AbortController();

    const canceled = client.lock("a", { signal: stop.signal });
    await Promise.race([member.called("probe"), canceled]);
    const locked = client.lock("b");
    stop.abort(new Error("enough"));
    await assert.rejects(canceled, /enough/);
    probe.give();
    await locked;

    assert.deepEqual([stray.calls.Lock.length, member.calls.probe.length], [0, 1]);
  });

  it("costs nothing with one endpoint, or with a cluster of three", async (t) => {
    const only = await alone(t, "x");
    await only.client.using("a", () => {});
    assert.equal(only.calls.rejected.length, 0);

    const members = [await fake(t), await fake(t), await fake(t)];
    await clientOf(t, ...members).using("a", () => {});
    const [{ calls }] = members;
    assert.deepEqual(
      calls.Batch.map(({ headers }) => headers[HEADER]),
      ["1", undefined],
    );
    assert.deepEqual(
      members.map(({ connections }) => connections),
      [2, 0, 0],
    );
  });
});

it("uses a single server if the other endpoints are down or silent", async (t) => {
  timing.surveyLimit = REAL_SURVEY_LIMIT;
  const server = await alone(t, "x");
  const { client, summary } = observed(t, [await down(), server, await silent(), await down()]);

  await client.using("a", () => {});

  assert.deepEqual(summary(), ["acquired", "released"]);
});
