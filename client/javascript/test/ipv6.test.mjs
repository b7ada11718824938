// IPv6 endpoints, and DNS names that resolve to IPv6 addresses. Needs `raftlock` in PATH.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import dns from "node:dns/promises";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { createSecureServer, createServer } from "node:http2";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, describe, it } from "node:test";
import { startServer } from "raftlock/testing";
import { LOOPBACKS } from "../src/fixture.js";
import { clientSettings } from "../src/options.js";
import { TOGETHER, listen, observed } from "./fake.mjs";

/** @type {Record<string, string[]>} */
const RECORDS = { "aaaa.test": ["::1"], "both.test": ["::1", "127.0.0.1"] };
Object.assign(dns, {
  lookup: async (/** @type {string} */ host) => RECORDS[host].map((address) => ({ address })),
});

const skip =
  process.env.CI !== "true" &&
  (await listen(createServer(), "::1").then(
    () => false,
    () => "this host has no IPv6 loopback",
  ));
const root = mkdtempSync(join(tmpdir(), "raftlock-"));
after(() => rmSync(root, { recursive: true }));
execFileSync(
  "raftlock",
  ["cert", root, "--node", "n1", "--also", "::1,aaaa.test,both.test", "--client", "me"],
  { stdio: "pipe" },
);
const [cert, key] = ["tls.crt", "tls.key"].map((file) => readFileSync(join(root, "n1", file)));

/** @type {(request: import("node:http2").Http2ServerRequest, response: import("node:http2").Http2ServerResponse) => void} */
const echoAuthority = (request, response) => {
  const body = JSON.stringify({ resourceId: request.authority });
  request
    .resume()
    .on("end", () => response.writeHead(200, { "raftlock-cluster-id": "ours" }).end(body));
};

it("sends an auth token without TLS only to the IPv6 loopback address, however it is written", () => {
  for (const text of ["[::1]:1", "[0:0:0:0:0:0:0:1]:1"]) {
    clientSettings(text, { authToken: "secret" });
  }
  for (const text of ["[::]:1", "[1::1]:1", "[fe80::1%enP1]:1"]) {
    assert.throws(() => clientSettings(text, { authToken: "secret" }), /requires TLS/);
  }
});

it("keeps the case of a zone, and says how to write an address", () => {
  assert.equal(clientSettings("[fe80::1%enP1]:1", {}).endpoints[0].host, "fe80::1%enP1");
  for (const text of ["::1", "::1:1", "[::1]", "[fd00:1]:1"]) {
    assert.throws(() => clientSettings(text, {}), /\[IPv6 address\]:port/);
  }
});

describe("IPv6", { ...TOGETHER, skip }, () => {
  for (const [host, listens] of [
    ["[::1]", "::1"],
    ["aaaa.test", "::1"],
    ["both.test", "::1"],
    ["both.test", "127.0.0.1"],
  ]) {
    for (const tls of [undefined, join(root, "me")]) {
      it(`reaches ${host} at ${listens} ${tls ? "with" : "without"} TLS`, async (t) => {
        const address = await listen(
          tls ? createSecureServer({ cert, key }, echoAuthority) : createServer(echoAuthority),
          listens,
        );
        const { client } = observed(t, [{ endpoint: `${host}:${address.split(":").at(-1)}` }], {
          tls,
        });
        assert.equal((await client.get("a")).name, address);
      });
    }
  }

  it("starts the test server on a host without IPv4", async (t) => {
    LOOPBACKS[0] = "ff02::1"; // fails, because nothing can listen on a multicast address
    const server = await startServer();
    t.after(server.stop);
    assert.match(server.endpoint, /^\[::1\]:/);
    await observed(t, [server]).client.using("a", () => {});
  });
});
