// Load through the JavaScript client of a checkout: `node load.mjs CHECKOUT`. README.md describes the commands.
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

const { Client } = await import(`${process.argv[2]}/client/javascript/src/index.js`);
const TTL_MS = 30_000;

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

async function hold(client, count, ms) {
  const locks = await concurrently(count, async (number) => {
    await sleep((TTL_MS / 3) * (number / count));
    return client.lock(`held-${number}`, { ttl: TTL_MS });
  });
  console.log("start");
  await sleep(ms);
  return locks.filter((lock) => !lock.signal.aborted).length;
}

for await (const line of createInterface({ input: process.stdin })) {
  const [workload, count, seconds, endpoint] = line.split(" ");
  const client = new Client(endpoint);
  if (workload === "hold") {
    console.log(`${await hold(client, Number(count), seconds * 1000)} ${seconds}`);
    continue;
  }
  await pairs(client, workload, Number(count), seconds * 100);
  console.log("start");
  const began = performance.now();
  const result = `${await pairs(client, workload, Number(count), seconds * 1000)} ${(performance.now() - began) / 1000}`;
  await client.close();
  console.log(result);
}
