// What the client makes of the results of DNS lookups.
import assert from "node:assert/strict";
import dns from "node:dns/promises";
import { it } from "node:test";
import { Reporter } from "../src/events.js";
import { Endpoints } from "../src/endpoints.js";
import { clientSettings } from "../src/options.js";

// Otherwise one server could count as a majority for its cluster ID.
it("counts an address once although a lookup returns it twice", async (t) => {
  const addresses = ["127.0.0.1", "127.0.0.1", "127.0.0.2"];
  t.mock.method(dns, "lookup", async () => addresses.map((address) => ({ address })));
  const endpoints = new Endpoints(clientSettings("servers.test:1", {}), new Reporter({}));

  await endpoints.awaitAddress(undefined);

  const authorities = endpoints.servers.map((server) => server.authority);
  assert.deepEqual(authorities, ["127.0.0.1:1", "127.0.0.2:1"]);
});
