// The package's public API. All durations are in milliseconds.

declare global {
  // Not declared by TypeScript before 5.2.
  interface SymbolConstructor {
    readonly asyncDispose: unique symbol;
  }
}

/** Options for the `Client` constructor. */
export interface ClientOptions {
  /**
   * A certificate directory containing `ca.crt`, and optionally `tls.crt` and `tls.key` (for mTLS) and `crl.pem`. Default: `RAFTLOCK_TLS`.
   */
  tls?: string;
  /** The auth token. Requires `tls` unless all endpoints are loopback addresses. Default: `RAFTLOCK_AUTH_TOKEN`. */
  authToken?: string;
  /** A file containing the auth token, reloaded when it changes. Overrides `authToken`. Default: `RAFTLOCK_AUTH_TOKEN_FILE`. */
  authTokenFile?: string;
  /** The holder name that other clients see. Does not have to be unique. Default: `HOST:PID`. */
  owner?: string;
}

/** Options for acquiring a lock. */
export interface LockOptions {
  /** The lease TTL: how long the lock stays held if this process dies. From 1,000 ms to 24 hours. Default: 30,000 ms. */
  ttl?: number;
  /** How long to wait for the lock, in milliseconds. 0 tries once without waiting. Default: wait indefinitely. */
  wait?: number;
  /** Acquires the lock in shared mode, like the read side of a read-write lock. */
  shared?: boolean;
  /** The number of semaphore permits to acquire. Requires `capacity`. Default: 1. */
  permits?: number;
  /** Treats the lock as a semaphore with this many permits in total. */
  capacity?: number;
  /** Key-value pairs that other clients see in `get` and `watch`. Up to 4 KiB in total. */
  metadata?: Record<string, string>;
  /** Cancels the wait, in which case the call rejects with the signal's reason. Has no effect once the lock is acquired. */
  signal?: AbortSignal;
  /** Called once if the lock is revoked. The lock stays held until its current lease expires. */
  onRevoked?: (revocation: Revocation) => void;
  /**
   * Releases the lock without waiting for the cluster's response, so a loss that only the cluster knows of goes unreported. `close` and
   * this client's next acquire of the same name wait for the release, up to 5 seconds. Marking work done is always awaited, and so is a
   * release while 1,024 others are pending. The request is sent only when the event loop runs, so await `close` before `process.exit()`.
   * Default: false.
   */
  backgroundRelease?: boolean;
}

/** Options for `Client.once`. */
export interface OnceOptions extends Omit<LockOptions, "shared" | "permits" | "capacity"> {
  /** The retention period: how long the lock stays marked done. From 1,000 ms to 366 days. */
  keep: number;
}

/** Options for `Client.every`. */
export interface EveryOptions extends Omit<LockOptions, "shared" | "permits" | "capacity"> {
  /** The interval at which the job is scheduled. From 1,000 ms to 366 days. */
  period: number;
  /** How long after the start of the last run the job is due again. At least 1 ms, and less than `period`. Default: 5/6 of `period`. */
  minGap?: number;
  /** Called if the job is not due, with the milliseconds between the start of the last run and this call, or 0 if unknown. */
  onSkip?: (sinceLastRun: number) => void;
}

/** One lock name, or up to 64 names to acquire all or nothing. */
export type Names = string | readonly string[];

/** A function that runs while a lock is held. It must stop when `signal` aborts. */
export type Work<T> = (signal: AbortSignal, lock: Lock) => T | PromiseLike<T>;

/** Describes the revocation of a lock. */
export interface Revocation {
  /** Who revoked the lock. */
  readonly by: string;
  /** The reason given, which may be empty. */
  readonly reason: string;
}

/** A held lock. Until it is released or lost, its lease is renewed in the background and keeps the process alive. */
export interface Lock {
  /** The lock names that were acquired. */
  readonly names: readonly string[];
  /** The fencing token, which is greater than that of every earlier holder. Pass it to the resource that the lock protects. */
  readonly token: bigint;
  /** Aborts with `LockLost` if the lock is lost, with `ClientClosed` if the client is closed, or with an `AbortError` on release. */
  readonly signal: AbortSignal;
  /** Set once a renewal reveals that the lock was revoked. */
  readonly revocation: Revocation | undefined;
  /**
   * Throws `signal.reason` if the work must stop. Makes no network call. Compares the lease with the clock, so it is accurate even right
   * after the event loop was blocked.
   */
  check(): void;
  /**
   * Releases the lock. Takes up to 5 seconds, or resolves immediately if the lock was lost or has `backgroundRelease`. Never rejects, and
   * is safe to call again.
   */
  release(): Promise<void>;
  /** Calls `release`. Enables `await using`. */
  [Symbol.asyncDispose](): Promise<void>;
}

/** An owner that holds a lock or has marked it done. */
export interface Holder {
  /** The holder's name. See `ClientOptions.owner`. */
  owner: string;
  /** The holder's fencing token. */
  token: bigint;
  /** How the lock is held. `"permits"` means a semaphore. */
  mode: "exclusive" | "shared" | "permits";
  /** The metadata that the holder attached. */
  metadata: Record<string, string>;
  /** The remaining lease when the state was read. Informational; do not use it as a deadline. */
  remaining: number;
  /** Whether this owner marked the lock done. If so, `remaining` is the rest of the retention period. */
  done: boolean;
  /** Set if this holder's lock was revoked. */
  revocation: Revocation | undefined;
}

/** The state of a lock. */
export interface LockInfo {
  /** The lock name. */
  name: string;
  /** The holders, or an empty array if the lock is free. `get` returns up to 1,000, and `watch` at least the newest 16. */
  holders: Holder[];
  /** The total number of holders, including any omitted from `holders`. */
  holderCount: number;
  /** The number of waiters. */
  waiterCount: number;
}

/** A client for one RaftLock cluster. Create one per process and share it. */
export class Client {
  /**
   * Creates a client that connects on first use. Throws `InvalidArgument` if a setting is invalid.
   * @param endpoints The servers as `host:port`, in an array or a comma-separated string. Default: `RAFTLOCK_ENDPOINTS`.
   */
  constructor(endpoints?: string | readonly string[], options?: ClientOptions);

  /** Acquires the lock, runs `work`, and releases the lock when `work` settles. Rejects with `LockLost` if the lock was lost first. */
  using<T>(names: Names, work: Work<T>): Promise<T>;
  using<T>(names: Names, options: LockOptions, work: Work<T>): Promise<T>;

  /** Acquires the lock, waiting in FIFO order. The caller must release it. Rejects with `NotAcquired` if `wait` elapses. */
  lock(names: Names, options?: LockOptions): Promise<Lock>;

  /** Acquires the lock, or resolves to `null` if it is unavailable. Does not wait unless `wait` is set. */
  tryLock(names: Names, options?: LockOptions): Promise<Lock | null>;

  /**
   * Runs `work` on one of the hosts that call this method, then marks the lock done. Resolves to whether this call ran `work`. If `work`
   * throws, another host can run it. Rejects with `MayRunAgain` if `work` completed but the done mark was not confirmed.
   */
  once(name: string, options: OnceOptions, work: Work<unknown>): Promise<boolean>;

  /**
   * Runs one period of a periodic job. Call it on every host each time the job is scheduled; it starts no timer. The job is due if the last
   * successful run started at least `minGap` before this call, however long that run took. In all other respects, it is like `once`.
   */
  every(name: string, options: EveryOptions, work: Work<unknown>): Promise<boolean>;

  /**
   * Leader election. Like `using`, but if the lock is lost, waits for `work` to settle, reacquires the lock, and calls `work` again.
   * While a quota, the lock table, the lock's queue or the leader's disk is full, retries about once a second, within `wait`, and emits a
   * `RaftLockWarning` process warning once a minute.
   */
  lead<T>(names: Names, work: Work<T>): Promise<T>;
  lead<T>(names: Names, options: LockOptions, work: Work<T>): Promise<T>;

  /** Returns a lock's holders and its number of waiters. */
  get(name: string, options?: { signal?: AbortSignal }): Promise<LockInfo>;

  /**
   * Yields the current state of a lock, then the new state after each change. A slow consumer skips to the latest state. Finishes when the
   * client is closed, and throws the signal's reason if `signal` aborts.
   */
  watch(name: string, options?: { signal?: AbortSignal }): AsyncGenerator<LockInfo, void, void>;

  /**
   * Cancels pending acquisitions, aborts the signal of every lock, and releases the locks. Resolves within 5 seconds. A lock held by
   * `using`, `once`, `every` or `lead` stays held until its work settles, even if that takes longer.
   */
  close(): Promise<void>;
  /** Calls `close`. Enables `await using`. */
  [Symbol.asyncDispose](): Promise<void>;
}

/** The base class of all errors in this package. */
export class RaftLockError extends Error {}
/** The lock was still unavailable when the wait timed out. */
export class NotAcquired extends RaftLockError {
  /** The owner that holds the lock or is first in its queue. Empty if unknown. */
  readonly holder: string;
}
/** The lock is marked done, and its retention period has not expired. */
export class AlreadyDone extends RaftLockError {
  /** The owner that marked the lock done. */
  readonly holder: string;
}
/** The lock is no longer held: its lease expired or it was revoked. */
export class LockLost extends RaftLockError {}
/** The work passed to `once` or `every` completed, but the done mark was not confirmed. */
export class MayRunAgain extends LockLost {}
/** No server could serve the request in time. The message gives the cause for each server. */
export class Unavailable extends RaftLockError {}
/** An argument, environment variable or file is invalid. */
export class InvalidArgument extends RaftLockError {}
/** Authentication failed, or the principal lacks a required permission. */
export class PermissionDenied extends RaftLockError {}
/** A cluster limit or a quota has been reached. */
export class LimitReached extends RaftLockError {}
/** The client has been closed. */
export class ClientClosed extends RaftLockError {}
