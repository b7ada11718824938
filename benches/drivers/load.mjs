// Load through the JavaScript client of a checkout: `node load.mjs CHECKOUT`. README.md describes the commands.
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

const { Client } = await import(`${process.argv[2]}/client/javascript/src/index.js`);

const { LOAD_MAX_HOLD_SECS } = process.env;
const options = LOAD_MAX_HOLD_SECS ? { maxHold: LOAD_MAX_HOLD_SECS * 1000 } : {};

const concurrently = (count, work) => Promise.all(Array.from({ length: count }, (_, number) => work(number)));

async function pairs(client, workload, callers, ms) {
  const deadline = performance.now() + ms;
  let done = 0;
  await concurrently(callers, async (caller) => {
    const name = workload === "hot" ? "bench-hot" : `bench-${caller}`;
    while (performance.now() < deadline) {
      const lock = await client.lock(name);
      await lock.release();
      done++;
    }
  });
  return done;
}

async function run(client, workload, count, ms) {
  if (workload === "block") {
    const lock = await client.lock("bench-hot");
    console.log("start");
    await sleep(ms);
    lock.check();
    await lock.release();
    return `1 ${ms / 1000}`;
  }
  await pairs(client, workload, count, ms / 10);
  console.log("start");
  const began = performance.now();
  return `${await pairs(client, workload, count, ms)} ${(performance.now() - began) / 1000}`;
}

/** The clients of the workload `kept`, by count and endpoints. */
const kept = new Map();

async function serve(workload, count, ms, endpoints) {
  if (workload === "kept") {
    const key = `${count} ${endpoints}`;
    if (!kept.has(key)) kept.set(key, new Client(endpoints, options));
    return run(kept.get(key), "pairs", count, ms);
  }
  if (workload === "close") {
    for (const client of kept.values()) await client.close();
    kept.clear();
    return "0 0";
  }
  const client = new Client(endpoints, options);
  const result = await run(client, workload, count, ms);
  await client.close();
  return result;
}

for await (const line of createInterface({ input: process.stdin })) {
  const [workload, count, seconds, endpoints] = line.split(" ");
  console.log(await serve(workload, Number(count), seconds * 1000, endpoints));
}
