// Only compiled: the code is what types.d.ts says, and the types refuse wrong uses.
import * as declared from "raftlock";
import * as code from "../src/index.js";

export const api: typeof declared = code;

const client = new declared.Client();
export const token: bigint = await client.using("a", async (_, lock) => lock.token);
// @ts-expect-error: it may be null
(await client.tryLock("a")).check();
// @ts-expect-error: `keep` is missing
await client.once("a", {}, () => {});
// @ts-expect-error: `period` is missing
await client.every("a", { minGap: 1000 }, () => {});
