// A payment, a cron job and a leader. RAFTLOCK_ENDPOINTS names the servers.
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "raftlock";

const client = new Client();

await client.using("payment:42", { wait: 5000 }, async (signal, lock) => {
  await sleep(100, undefined, { signal }); // the work stops if the lock is lost
  console.log(`charged payment 42 with token ${lock.token}`);
});

const day = new Date().toISOString().slice(0, 10);
const ranHere = await client.once(`report:${day}`, { keep: 2 * 86_400_000 }, () => console.log("sent the report"));
if (!ranHere) console.log("the report was sent already");

await client.lead("scheduler", { ttl: 10_000 }, async (signal, lock) => {
  console.log(`leading with token ${lock.token}`);
  await sleep(100, undefined, { signal }); // a real leader goes on until the signal aborts
});
await client.close();
