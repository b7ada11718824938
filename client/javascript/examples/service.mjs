// A lock, a cron job that runs once, and leader election. Set RAFTLOCK_ENDPOINTS before running
// this example.
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "raftlock";

const client = new Client();

await client.using("document:42", { wait: 5000 }, async (signal, lock) => {
  await sleep(100, undefined, { signal }); // aborts if the lock is lost
  console.log(`saved document 42 with fencing token ${lock.token}`);
});

const ranHere = await client.every("report", { period: 86_400_000 }, () =>
  console.log("sent the report"),
);
if (!ranHere) console.log("the report was already sent");

await client.lead("scheduler", { ttl: 10_000 }, async (signal, lock) => {
  console.log(`elected leader with fencing token ${lock.token}`);
  await sleep(100, undefined, { signal }); // a real leader would work until the signal aborts
});
await client.close();
