// A proxy or server that allows few concurrent streams on one connection.
import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { TOGETHER, fake, observed } from "./fake.mjs";

const SETTINGS = { maxConcurrentStreams: 10 };
/** 16 connections, on each of which one stream stays free for health probes. */
const WATCHES_MAX = 16 * 9;
const SCRIPT = { Watch: () => [{ locks: [{ resourceId: "a" }] }] };

/**
 * Opens watches concurrently, and waits for the first state of each.
 * @param {import("raftlock").Client} client
 * @param {number} count
 */
function openWatches(client, count) {
  return Promise.all(Array.from({ length: count }, () => client.watch("a").next()));
}

describe("a limit on streams", { ...TOGETHER, timeout: 30_000 }, () => {
  it("rejects only the watches that fit on no connection, and does not fail over", async (t) => {
    const server = await fake(t, SCRIPT, "ours", SETTINGS);
    const { client, summary } = observed(t, [server]);
    await openWatches(client, WATCHES_MAX);
    assert.equal(server.connections, 16);

    await assert.rejects(openWatches(client, 1), {
      name: "LimitReached",
      message: /144 watches.* 16 connections.* 10 streams.*watchAll/,
    });
    await client.get("a");
    await client.using("a", (_, lock) => lock.extend(60_000));
    assert.deepEqual(summary(), ["acquired", "released"]);
  });

  it("completes a burst of reads that exceeds all connections", async (t) => {
    const GetLock = () => new Promise((resolve) => setTimeout(resolve, 300, {}));
    const { client } = await fake(t, { GetLock }, "ours", SETTINGS);
    await Promise.all(Array.from({ length: 300 }, () => client.get("a")));
  });

  it("does not fail over if the server refuses another connection", async (t) => {
    const [first, second] = [await fake(t, SCRIPT, "ours", SETTINGS), await fake(t, SCRIPT)];
    const { client, summary } = observed(t, [first, second]);
    await openWatches(client, 9);
    first.stopListening();

    await openWatches(client, 1);
    assert.equal(second.calls.Watch.length, 1);
    assert.deepEqual(summary(), []);
  });
});
