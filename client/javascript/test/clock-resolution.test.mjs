// Linux reports its uptime in steps of 10 ms. This has its own file, because the clock's state lasts for the whole process.
import assert from "node:assert/strict";
import { createRequire } from "node:module";
import os from "node:os";
import { it } from "node:test";

it("does not count the rounding of the uptime as a suspend", (t) => {
  let steady = 1009;
  t.mock.method(performance, "now", () => steady);
  t.mock.method(os, "uptime", () => Math.floor(steady / 10) / 100);
  const { now } = createRequire(import.meta.url)("../src/clock.js");

  const began = now();
  steady += 501;
  assert.equal(now() - began, 501);
});
