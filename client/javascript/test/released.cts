// A compile-only test, as CommonJS: mocks written against the first release of this client must still type-check.
import { Client, Holder, Lock, LockInfo, LockOptions, Names, OnceOptions, Work } from "raftlock";

const release = async () => {};
const signal = new AbortController().signal;
const lock: Lock = {
  names: ["a"],
  token: 1n,
  signal,
  revocation: undefined,
  check() {},
  release,
  [Symbol.asyncDispose]: release,
};
const holder: Holder = {
  owner: "ann",
  token: 1n,
  mode: "exclusive",
  metadata: {},
  remaining: 1,
  done: false,
  revocation: undefined,
};
const info: LockInfo = { name: "a", holders: [holder], holderCount: 1, waiterCount: 0 };

export const mock: Pick<Client, "lock" | "tryLock" | "get"> = {
  lock: async () => lock,
  tryLock: async () => lock,
  get: async () => info,
};
export const returned: Awaited<ReturnType<Client["lock"]>> = lock;

export class Subclass extends Client {
  override async lock(names: Names, options?: LockOptions): Promise<Lock> {
    return options ? super.lock(names, options) : lock;
  }

  override async once(_name: string, _options: OnceOptions, work: Work<unknown>) {
    return Boolean(await work(signal, lock));
  }
}

export const run = (work: Work<number>): Promise<number> => new Client().using("a", work);

// Parameters without annotations get their types from `Client`.
export const untyped: Pick<Client, "lock" | "tryLock" | "once"> = {
  lock: async (names) => ({ ...lock, names: [names].flat() }),
  tryLock: async (_names, options) => (options?.wait ? lock : null),
  once: async (name, options, work) =>
    options.keep > name.length && Boolean(await work(signal, lock)),
};
