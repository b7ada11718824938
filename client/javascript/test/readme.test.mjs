// Runs code from the README as written. Needs `raftlock` in PATH.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { startServer } from "raftlock/testing";
import { LONG, clientOf, runScript } from "./fake.mjs";

const PACKAGE = new URL("..", import.meta.url);
const LOCK = "scheduler";
/** The interval of the loop, in milliseconds. */
const INTERVAL = 1000;

/** What the README leaves to the reader. The job ignores its signal, and runs until a message arrives. */
const PRELUDE = `
  import { once } from "node:events";
  import { Client } from "raftlock";

  class ReportingClient extends Client {
    lead(name, options, work) {
      return super.lead(name, { ...options, onRevoked: () => process.send({ isRevoked: true }) }, work);
    }
  }
  const client = new ReportingClient(process.argv[1], { connectTimeout: ${LONG} });

  async function runNextJob({ token }) {
    const end = once(process, "message");
    process.send({ token: String(token) });
    await end;
  }
`;

/** @param {string} text Occurs in exactly one block of the README. */
function blockWith(text) {
  const readme = readFileSync(new URL("README.md", PACKAGE), "utf8");
  const blocks = [...readme.matchAll(/```js\n(.*?)```/gs)].map((match) => match[1]);
  const matches = blocks.filter((code) => code.includes(text));
  assert.equal(matches.length, 1);
  return matches[0];
}

/** @param {() => boolean | Promise<boolean>} condition */
async function until(condition) {
  const deadline = performance.now() + LONG;
  while (!(await condition())) {
    assert.ok(performance.now() < deadline, `timed out: ${condition}`);
    await sleep(10);
  }
}

it("starts the README's periodic job only on the leader", { timeout: 3 * LONG }, async (t) => {
  const server = await startServer();
  const operator = clientOf(t, server);
  t.after(() => server.stop());
  const hasTwoStandbys = async () => (await operator.get(LOCK)).waiterCount === 2;

  /** @type {{ replica: import("node:child_process").ChildProcess, token: bigint }[]} */
  const runs = [];
  let revocations = 0;
  const replicas = [1, 2, 3].map(() => {
    const script = PRELUDE + blockWith("client.lead(");
    const args = ["--input-type=module", "--eval", script, server.endpoint];
    const replica = spawn(process.execPath, args, {
      cwd: PACKAGE,
      stdio: ["ignore", "ignore", "inherit", "ipc"],
    });
    t.after(() => replica.kill("SIGKILL"));
    return replica.on("message", (/** @type {any} */ message) => {
      if (message.isRevoked) revocations++;
      else runs.push({ replica, token: BigInt(message.token) });
    });
  });
  async function awaitRun(/** @type {number} */ number) {
    await until(() => runs.length >= number);
    return runs[number - 1];
  }

  // The first run outlasts its interval, and the same leader starts the second.
  const first = await awaitRun(1);
  await until(hasTwoStandbys);
  await sleep(2 * INTERVAL);
  assert.equal(runs.length, 1);
  first.replica.send("end");
  const second = await awaitRun(2);
  assert.equal(second.token, first.token);

  // This run ends after the revocation notice, while the lease is still valid.
  await operator.revoke(LOCK, second.token);
  await until(() => revocations === 1);
  second.replica.send("end");
  const third = await awaitRun(3);
  assert.ok(third.token > second.token, "the revoked leader started another run");

  // This run ends after the loss.
  await operator.revoke(LOCK, third.token);
  const fourth = await awaitRun(4);
  assert.ok(fourth.token > third.token);
  third.replica.send("end");
  await until(hasTwoStandbys);
  assert.equal(runs.length, 4);
  assert.equal(new Set(runs.map((run) => run.replica)).size, 3);

  // SIGTERM stops a standby immediately, and the leader after its run.
  for (const standby of replicas.filter((replica) => replica !== fourth.replica)) {
    standby.kill("SIGTERM");
    assert.deepEqual(await once(standby, "exit"), [0, null]);
  }
  fourth.replica.kill("SIGTERM");
  fourth.replica.send("end");
  assert.deepEqual(await once(fourth.replica, "exit"), [0, null]);
  assert.deepEqual((await operator.get(LOCK)).holders, []);
});

it("reaches the README's test server despite the application's variables", async () => {
  await runScript(`
    import assert from "node:assert/strict";
    import { startServer } from "raftlock/testing";
    process.env.RAFTLOCK_ENDPOINTS = "not a list of servers";
    process.env.RAFTLOCK_TLS = "missing";
    process.env.RAFTLOCK_AUTH_TOKEN_FILE = "missing";
    ${blockWith("await startServer()")}
  `);
});

it("counts the timeouts behind a hung holder with the README's metrics", async (t) => {
  const server = await startServer();
  const holder = clientOf(t, server);
  t.after(() => server.stop());
  await holder.lock("hung");

  await runScript(`
    import assert from "node:assert/strict";
    process.env.RAFTLOCK_ENDPOINTS = "${server.endpoint}";
    const counted = [];
    const lockFailures = { inc: (labels) => counted.push(labels) };
    ${blockWith("onEvent(event)")}
    for (let call = 0; call < 3; call++) await assert.rejects(observed.lock("hung", { wait: 50 }));
    assert.deepEqual(counted, Array(3).fill({ failure: "timeout" }));
  `);
});
