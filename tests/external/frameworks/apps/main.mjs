// The JavaScript application: `serve PORT`, `timer` or `lead`. projects.py inserts the README's
// snippets, and deployment.py describes steps.
import { appendFileSync, existsSync } from "node:fs";
import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, LockLost, NotAcquired, Unavailable } from "raftlock";

const client = new Client();
const [mode, port] = process.argv.slice(2);
await { serve, timer, lead }[mode]();

function serve() {
  const server = createServer(async (_, response) => {
    const caller = new AbortController();
    response.on("close", () => caller.abort());

    try {
      response.statusCode = await saveDocument({ signal: caller.signal });
    } catch (error) {
      console.error(error);
      response.statusCode = 500;
    }
    response.end();
  });

  process.once("SIGTERM", () => {
    console.log("draining");
    server.close(() => client.close());
  });
  server.listen(Number(port), "127.0.0.1");
}

async function saveDocument(request) {
  const work = (signal) => step("save", signal);
  // README: let status = 200;
  return status;
}

function timer() {
  setInterval(async () => {
    const triggered = Date.now();
    await client.every("report", { period: Number(process.env.PERIOD_MS) }, (signal) => {
      console.log(`triggered ${triggered}, started ${Date.now()}`);
      return step("report", signal);
    });
  }, 200);
}

async function lead() {
  const runNextJob = async () => {};
  // README: const stop = new AbortController();
}

async function step(name, signal) {
  record(`starts ${name}`);
  while (!existsSync(`finish-${name}`)) await sleep(20, null, { signal });
  record(`ends ${name}`);
}

function record(event) {
  appendFileSync("events", `${process.env.HOST} ${event}\n`);
}
