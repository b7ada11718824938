// How the package is loaded, and the manifest at the repository's root, which is the only one that `npm install git+URL` reads.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { createRequire } from "node:module";
import { it } from "node:test";

const require = createRequire(import.meta.url);

// tests/conformance/runtimes/run checks this.
console.log(`runtime: ${process.versions.node}`);

it("gives require and import the same exports", async () => {
  for (const name of ["raftlock", "raftlock/testing"]) {
    const imported = await import(name);
    for (const [key, value] of Object.entries(require(name))) {
      assert.equal(imported[key], value, key);
    }
  }
});

it("has the same manifest at the root, apart from the paths", () => {
  const relocate = (/** @type {string} */ key, /** @type {any} */ value) => {
    if (key === "scripts") return undefined;
    if (key === "files") {
      return value.map((/** @type {string} */ file) => `client/javascript/${file}`);
    }
    return typeof value === "string" && value !== "./package.json"
      ? value.replace(/^\.\//, "./client/javascript/")
      : value;
  };
  assert.deepEqual(
    require("../../../package.json"),
    JSON.parse(JSON.stringify(require("../package.json"), relocate)),
  );
});

it("loads without a require for built-in modules, as in an ES module bundle", () => {
  execFileSync(
    process.execPath,
    [
      "-e",
      `
    const { prototype } = require("node:module");
    const original = prototype.require;
    prototype.require = function (name) {
      if (name.startsWith("node:")) throw new Error("Dynamic require of " + name + " is not supported");
      return original.call(this, name);
    };
    import("raftlock").then(() => import("raftlock/testing")).then(({ StubClient }) => new StubClient().using("a", () => {}));
  `,
    ],
    { cwd: new URL("..", import.meta.url) },
  );
});
