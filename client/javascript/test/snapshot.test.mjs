// Processes that are restored from one snapshot draw the same random numbers.
import assert from "node:assert/strict";
import crypto from "node:crypto";
import { syncBuiltinESMExports } from "node:module";
import { it } from "node:test";

it("sends distinct request IDs although the random numbers repeat", async (t) => {
  const fixed = crypto.randomUUID();
  t.mock.method(crypto, "randomUUID", () => fixed);
  syncBuiltinESMExports();
  const { clientOf, fake } = await import("./fake.mjs");
  const server = await fake(t);
  await clientOf(t, server).lock("a");
  await clientOf(t, server).lock("a");
  const ids = new Set(server.calls.Lock.map((call) => call.requestId));
  assert.equal(ids.size, 2);
  ids.forEach((id) => assert.match(id, new RegExp(`^${fixed.slice(0, 24)}[0-9a-f]{12}$`)));
});
