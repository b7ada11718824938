// A compile-only test: the implementation matches types.d.ts, and the types reject incorrect use.
import * as declared from "raftlock";
import * as declaredTesting from "raftlock/testing";
import * as code from "../src/index.js";
import * as testing from "../src/testing.js";

export const api: Omit<typeof declared, "default"> = code;
export const testingApi: Omit<typeof declaredTesting, "default"> = testing;
export const methods: declared.LockClient = new code.Client();

const client = new declared.Client();
export const token: bigint = await client.using("a", async (_, lock) => lock.token);
await client.using<declared.Lock>("a", { ttl: 5000 }, (_, lock) => lock.extend(9000));
await client.once("a", { keep: 5000 }, (_, lock) => lock.remaining());
await (await client.lock("a")).finish(5000);
await client.using(["a", "b"], (_, lock) => client.holds("a", lock.tokenOf("a")));
// @ts-expect-error: it may be null
(await client.tryLock("a")).check();
// @ts-expect-error: `keep` is missing
await client.once("a", {}, () => {});
// @ts-expect-error: `period` is missing
await client.every("a", { minGap: 1000 }, () => {});

export const work: declared.Work<bigint> = (_, lock) => lock.tokenOf("a");
export const mock: Pick<declared.LockClient, "lock"> = { lock: (names) => client.lock(names) };

export class Subclass extends declared.Client {
  override lock(names: declared.Names): Promise<declared.Lock> {
    return super.lock(names, { ttl: 5000 });
  }
}
