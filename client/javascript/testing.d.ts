// `raftlock/testing`: support for testing code that uses locks.
import { Client, ClientOptions, LossReason } from "./types.js";

/**
 * A client that needs no server. It runs the real client's code, including `using`, `once`,
 * `every`, `lead`, `maxHold` and `onEvent`.
 *
 * It grants every request that is not denied, with increasing fencing tokens, even if the lock is
 * already held. It has no queue, keeps no done marks or metadata, and does not support `watchAll`.
 * Use `startServer` to test contention.
 *
 * Leases and `maxHold` run on the real clock, so fake timers do not advance them reliably. To
 * simulate an expired lease, call `lose`.
 *
 * `close` waits only 1 second for the release of a lock from `lock` or `tryLock`.
 */
export class StubClient extends Client {
  /** Ignores the connection options and the environment. */
  constructor(options?: ClientOptions);
  /**
   * Makes the lock unavailable. `tryLock` and calls with a `wait` fail immediately, with a
   * `failed` event. Other calls wait for `grant`.
   */
  deny(name: string): void;
  /** Undoes `deny`. */
  grant(name: string): void;
  /**
   * Makes the lock's current holders lose it, before this call returns. The default reason is
   * `"expired"`.
   */
  lose(name: string, reason?: Exclude<LossReason, "max_hold">): void;
  /**
   * Whether the lock is held. After `maxHold`, it is held until it is released or its lease
   * expires.
   */
  isHeld(name: string): boolean;
}

/** A running `raftlock serve`. */
export interface TestServer {
  /**
   * The server's `host:port`, to pass to `new Client`. The server does not use TLS, so also pass
   * `{ tls: "", authToken: "" }`, which overrides the environment.
   */
  readonly endpoint: string;
  /**
   * Terminates the server and deletes its data. Close your clients first. Also happens when Node
   * exits normally.
   */
  stop(): Promise<void>;
  /** Calls `stop`. Enables `await using`. */
  [Symbol.asyncDispose](): Promise<void>;
}

/**
 * Starts one real server on a free loopback port with a temporary data directory, and resolves once
 * it is ready. Runs the binary named by `RAFTLOCK_PROGRAM`, or `raftlock` from `PATH`.
 */
export function startServer(): Promise<TestServer>;
