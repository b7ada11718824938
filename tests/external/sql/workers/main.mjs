// Runs the JavaScript recipe. ../worker.py describes the protocol.
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { Client, NotAcquired } from "raftlock";
import { NoSuchPayment, TooOld, pay, sweep } from "./payments.mjs";

// Only `require` searches NODE_PATH.
const { Pool } = createRequire(import.meta.url)("pg");
const { IN_TRANSACTION, POOL, PROVIDER, RAW_RESPONSE, TTL } = process.env;
const services = {
  locks: new Client(undefined, { ttl: TTL * 1000 }),
  pool: new Pool({ max: Number(POOL) }),
  async charge(key, cents, signal) {
    const response = await fetch(`${PROVIDER}/${cents}/${key}`, { method: "POST", signal });
    return RAW_RESPONSE ? response : (await response.text()) === "approved";
  },
};
if (IN_TRANSACTION) {
  services.pool = await services.pool.connect();
  await services.pool.query("BEGIN");
}
const errors = new Map([
  [NotAcquired, "busy"],
  [NoSuchPayment, "no such payment"],
  [TooOld, "too old"],
]);

for await (const line of createInterface({ input: process.stdin })) {
  const [number, command] = line.split(" ");
  (command === "sweep" ? sweep(services).then(() => "swept") : pay(services, command))
    .catch((error) => errors.get(error.constructor) ?? `error: ${JSON.stringify(String(error))}`)
    .then((result) => console.log(number, result));
}
