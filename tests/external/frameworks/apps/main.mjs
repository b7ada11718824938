// The JavaScript application: `first`, `serve PORT`, `timer`, `every` or `lead`. projects.py
// inserts the README's snippets, and deployment.py describes steps. Nothing here catches an error,
// so one that escapes a snippet ends the process.
import { appendFileSync, existsSync, unlinkSync } from "node:fs";
import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, LockLost, NotAcquired, Unavailable } from "raftlock";

const client = new Client();
const [mode, port] = process.argv.slice(2);
await { first, serve, timer, every, lead }[mode]();

async function first() {
  // README: const client = new Client("127.0.0.1:50051");
}

function serve() {
  const server = createServer(async (request, response) => {
    response.statusCode = await saveDocument(request);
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

async function every() {
  const sendReport = ({ signal }) => step("report", signal);
  for (;;) {
    console.log("waits for a trigger");
    while (!existsSync("trigger")) await sleep(20);
    unlinkSync("trigger");

    // README: const minute = 60_000;
  }
}

async function lead() {
  async function runNextJob({ token, signal }) {
    console.log(`works with token ${token}`);
    await sleep(500, null, { signal });
  }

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
