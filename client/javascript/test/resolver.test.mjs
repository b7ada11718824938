// What the client makes of the results of DNS lookups.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import dns from "node:dns/promises";
import { it } from "node:test";
import { Reporter } from "../src/events.js";
import { Endpoints } from "../src/endpoints.js";
import { clientSettings } from "../src/options.js";

// Otherwise one server could count as a majority for its cluster ID.
it("counts an address once although a lookup returns it twice", async (t) => {
  const addresses = ["127.0.0.1", "127.0.0.1", "127.0.0.2"];
  t.mock.method(dns, "lookup", async () => addresses.map((address) => ({ address })));
  const endpoints = new Endpoints(
    clientSettings("servers.test:1", {}),
    new Reporter({}),
    () => false,
  );

  await endpoints.awaitAddress(undefined);

  const authorities = endpoints.servers.map((server) => server.authority);
  assert.deepEqual(authorities, ["127.0.0.1:1", "127.0.0.2:1"]);
});

// Node aborts if it cannot start its thread pool. CommonJS, because loading an ES module can start the pool too.
it("starts no thread at the first lookup", { skip: process.platform !== "linux" }, () => {
  const script = `
    const countThreads = () => require("node:fs").readdirSync("/proc/self/task").length;
    new (require("raftlock").Client)("localhost:1");
    const before = countThreads();
    require("node:dns").lookup("localhost", () => console.log(String(countThreads() - before)));
  `;
  const cwd = new URL("..", import.meta.url);

  const started = execFileSync(process.execPath, ["--eval", script], { cwd, encoding: "utf8" });

  assert.equal(started, "0\n");
});
