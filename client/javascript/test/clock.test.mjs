// A startup snapshot loads the client on the build machine, whose uptime is unrelated to that of the machine that runs it.
import assert from "node:assert/strict";
import os from "node:os";
import { it } from "node:test";

const HOUR_SECONDS = 3600;

it(
  "counts a suspend although the client was loaded at a higher uptime",
  { skip: process.platform !== "linux" },
  async (t) => {
    const { uptime } = os;
    let uptimeShift = 240 * HOUR_SECONDS;
    t.mock.method(os, "uptime", () => uptime() + uptimeShift);
    const { LockLost } = await import("raftlock");
    const { fake } = await import("./fake.mjs");

    uptimeShift = 0;
    const lock = await (await fake(t)).client.lock("a", { ttl: HOUR_SECONDS * 1000 });
    lock.check();

    const { now } = Date;
    uptimeShift = 2 * HOUR_SECONDS;
    t.mock.method(Date, "now", () => now() + uptimeShift * 1000);
    assert.throws(() => lock.check(), LockLost);
  },
);
