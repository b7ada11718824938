// Client and lock options, environment variables and credential files. Needs `raftlock` in PATH, to generate certificates.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { cpSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createSecureServer } from "node:http2";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";
import { Client } from "raftlock";
import { clientSettings } from "../src/options.js";
import { LONG, NEVER, TOGETHER, aborted, fake, listen, observed, refusal } from "./fake.mjs";

const root = mkdtempSync(join(tmpdir(), "raftlock-"));
for (const ca of ["ours", "theirs"]) {
  execFileSync("raftlock", ["cert", join(root, ca), "--node", "n1", "--client", "me"], {
    stdio: "pipe",
  });
}
const read = (/** @type {string} */ file) => readFileSync(join(root, file), "utf8");
const invalid = (/** @type {RegExp} */ message) => ({ name: "InvalidArgument", message });

/** Returns a copy of a client's certificate directory. */
function folder(/** @type {string} */ ca) {
  const copy = mkdtempSync(join(root, "tls-"));
  cpSync(join(root, ca, "me"), copy, { recursive: true });
  return copy;
}

/** Starts a server that requires a client certificate. */
function secureServer() {
  const [ca, cert, key] = ["ca.crt", "tls.crt", "tls.key"].map((file) => read(`ours/n1/${file}`));
  return listen(
    createSecureServer({ ca, cert, key, requestCert: true }, (request, response) => {
      request
        .resume()
        .on("end", () => response.writeHead(200, { "raftlock-cluster-id": "ours" }).end("{}"));
    }),
  );
}

describe("options", TOGETHER, () => {
  after(() => rmSync(root, { recursive: true }));

  it("reads endpoints as people type them", () => {
    const { endpoints } = clientSettings(["\uFEFF HTTP://N1:1/ , [::1]:2,\r\n", "n3:3"], {});
    assert.deepEqual(
      endpoints.map(({ host, port }) => [host, port]),
      [
        ["n1", 1],
        ["::1", 2],
        ["n3", 3],
      ],
    );
    for (const text of ["n1", "n1:0", "n1:70000", "ftp://n1:1", "a:b@n1:1"]) {
      assert.throws(() => clientSettings(text, {}), /host:port/);
    }
    assert.throws(() => clientSettings(undefined, {}), invalid(/RAFTLOCK_ENDPOINTS/));
    assert.throws(
      () => clientSettings("https://n1:1", {}),
      invalid(/requires TLS; set the tls option/),
    );
    assert.throws(
      () => clientSettings("n1:1", { authToken: "secret" }),
      invalid(/auth token requires TLS/),
    );
  });

  it("names a wrong option before it asks a server", async (t) => {
    const { client, calls } = await fake(t);
    for (const [key, value] of Object.entries({
      ttl: 30,
      wait: "5s",
      timeout: 1,
      permits: 2,
      metadata: { a: 1 },
      signal: {},
    })) {
      await assert.rejects(client.lock("a", { [key]: value }), invalid(new RegExp(key)));
    }
    await assert.rejects(client.lock(["a", "a"]), invalid(/duplicate/));
    await assert.rejects(client.lock([...Array(65).keys()].map(String)), invalid(/64/));
    await assert.rejects(
      client.once("a", { keep: 5 }, () => {}),
      invalid(/keep/),
    );
    await assert.rejects(
      client.once("a", Object({ keep: 5000, shared: true }), () => {}),
      invalid(/shared/),
    );
    assert.equal(calls.Lock.length, 0);
  });

  it("reads the token file again, and never prints the token", async (t) => {
    const { endpoint, calls } = await fake(t);
    const authTokenFile = join(root, "token");
    writeFileSync(authTokenFile, "\uFEFFsecret\r\n");
    const client = new Client(endpoint, { authTokenFile, connectTimeout: LONG });
    await client.get("a");
    assert.equal(calls.GetLock[0].headers.authorization, "Bearer secret");
    assert.doesNotMatch(inspect(client, { depth: null, showHidden: true }), /secret/);
    writeFileSync(authTokenFile, "next");
    while (calls.GetLock.at(-1)?.headers.authorization !== "Bearer next") {
      await sleep(100, 0, t).then(() => client.get("a"));
    }
  });

  it("warns once of a token file that cannot be reloaded, and names it in errors", async (t) => {
    const rejected = () => refusal("unauthenticated");
    const server = await fake(t, { GetLock: rejected, Renew: rejected });
    const authTokenFile = join(root, "vanishing-token");
    writeFileSync(authTokenFile, "secret");
    const { client, warnings } = observed(t, [server], { authTokenFile });
    const errorAfterReload = () => sleep(1100).then(() => client.get("a").catch(String));
    const cause = /cannot reload .*vanishing-token: .*ENOENT/;

    rmSync(authTokenFile);
    const error = String(await errorAfterReload());
    assert.match(error, /^PermissionDenied: unauthenticated/);
    assert.match(error, cause);
    assert.doesNotMatch(error, /secret/);

    await errorAfterReload();
    await errorAfterReload();
    assert.equal(warnings.length, 1);
    assert.match(warnings[0], cause);

    const lock = await client.lock("a", { ttl: 3000 });
    assert.match((await aborted(lock.signal)).message, cause);

    writeFileSync(authTokenFile, "secret");
    assert.doesNotMatch(String(await errorAfterReload()), cause);
  });

  it("says that a token file is empty", async (t) => {
    const server = await fake(t, { GetLock: () => refusal("unauthenticated") });
    const authTokenFile = join(root, "empty-token");

    writeFileSync(authTokenFile, "\n");
    assert.throws(
      () => new Client(server.endpoint, { authTokenFile }),
      invalid(/auth token file: .*empty-token is empty/),
    );

    // A running client keeps its auth token, because the file may be half written.
    writeFileSync(authTokenFile, "secret");
    const { client } = observed(t, [server], { authTokenFile });
    writeFileSync(authTokenFile, "");
    let error = "";
    while (!error.includes("cannot reload")) {
      await sleep(100, undefined, { signal: t.signal });
      error = String(await client.get("a").catch(String));
    }
    assert.match(error, /^PermissionDenied: .*empty-token is empty/);

    await client.lock("a");
    assert.equal(server.calls.Lock[0].headers.authorization, "Bearer secret");
  });

  it("warns of a certificate that cannot be reloaded, and names it in errors", async (t) => {
    const tls = folder("theirs");
    const server = { endpoint: await secureServer() };
    const { client, warnings } = observed(t, [server], { tls, connectTimeout: 8000 });
    const cause = /cannot reload .*tls\.key: ENOENT/;

    rmSync(join(tls, "tls.key"));
    await assert.rejects(client.get("a"), { name: "Unavailable", message: cause });
    assert.equal(warnings.length, 1);
    assert.match(warnings[0], cause);
  });

  it("sends an auth token of up to 15 KiB", async (t) => {
    const [server, authToken] = [await fake(t), "x".repeat(15 * 1024)];
    await observed(t, [server], { authToken }).client.lock("a");
    assert.ok(server.calls.Lock[0].headers.authorization === `Bearer ${authToken}`);
    assert.throws(
      () => new Client(server.endpoint, { authToken: `${authToken}x` }),
      invalid(/is too long: 15361 bytes/),
    );
  });

  it("names the TLS file that is wrong", async () => {
    const endpoint = await secureServer();
    for (const [file, text] of Object.entries({
      "ca.crt": "",
      "tls.crt": "x",
      "tls.key": read("theirs/me/tls.key"),
      "crl.pem": "",
    })) {
      const tls = folder("ours");
      writeFileSync(join(tls, file), text);
      assert.throws(() => new Client(endpoint, { tls }), invalid(new RegExp(`: ${file} `)));
    }
  });

  it("takes certificates from memory, and verifies the server", async () => {
    const [endpoint, cert, key] = [
      await secureServer(),
      read("ours/me/tls.crt"),
      Buffer.from(read("ours/me/tls.key")),
    ];
    await new Client(endpoint, {
      tlsPem: { ca: read("ours/me/ca.crt"), cert, key },
      connectTimeout: LONG,
    }).get("a");
    const wrong = [
      { tlsPem: { ca: read("theirs/me/ca.crt"), cert, key } },
      { tlsPem: { cert, key }, tlsSystemRoots: true },
    ];
    const clients = wrong.map((trust) => new Client(endpoint, { ...trust, connectTimeout: 8000 }));
    await Promise.all(
      clients.map((client) => assert.rejects(client.get("a"), { message: /certificate/ })),
    );
  });

  it("rejects TLS settings that conflict or lack a CA", () => {
    const ca = read("ours/me/ca.crt");
    assert.throws(
      () => new Client("n1:1", { tls: folder("ours"), tlsPem: { ca } }),
      invalid(/cannot be combined/),
    );
    assert.throws(
      () => new Client("n1:1", { tlsPem: { ca }, tlsSystemRoots: true }),
      invalid(/not both/),
    );
    assert.throws(() => new Client("n1:1", { tlsPem: { ca: undefined } }), invalid(/tlsPem.ca/));
    assert.throws(() => new Client("n1:1", { tlsPem: { ca: "" } }), invalid(/ca is not a PEM/));
    assert.ok(clientSettings("https://n1:1", { tlsSystemRoots: true, authToken: "secret" }));
  });

  it("applies the client's defaults", async (t) => {
    const { client, calls, endpoint } = await fake(t, {
      Lock: ({ resourceId }) => (resourceId === "slow" ? NEVER : undefined),
    });
    const configured = observed(t, [{ endpoint }], { ttl: 70_000, maxHold: 1 }).client;
    const unlimited = await configured.lock("a", { ttl: 80_000, maxHold: Infinity });
    assert.equal((await aborted((await configured.lock("b")).signal)).reason, "max_hold");
    unlimited.check();
    await client.lock("c");
    assert.deepEqual(
      calls.Lock.map(({ ttlMs }) => ttlMs),
      [80_000, 70_000, 30_000],
    );
    const began = performance.now();
    await assert.rejects(
      observed(t, [{ endpoint }], { connectTimeout: 7000 }).client.tryLock("slow"),
      { name: "Unavailable" },
    );
    assert.ok(performance.now() - began > 6900);
  });

  it("refuses a server of another CA, until the files are replaced by an editor of Windows", async () => {
    const tls = folder("theirs");
    const client = new Client(await secureServer(), { tls, connectTimeout: 8000 });
    await assert.rejects(client.get("a"), { name: "Unavailable", message: /certificate/ });
    for (const file of ["ca.crt", "tls.crt", "tls.key"]) {
      writeFileSync(join(tls, file), `\uFEFF${read(`ours/me/${file}`).replaceAll("\n", "\r\n")}`);
    }
    await client.get("a");
  });
});
