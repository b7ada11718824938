// The public interface of the package. All times are milliseconds.

declare global {
  // TypeScript before 5.2 does not know it.
  interface SymbolConstructor {
    readonly asyncDispose: unique symbol;
  }
}

export interface ClientOptions {
  /** A folder with `ca.crt`, and perhaps `tls.crt`, `tls.key` and `crl.pem`. Default: `RAFTLOCK_TLS`. */
  tls?: string;
  /** The token of this client. Needs `tls`, except on this machine. Default: `RAFTLOCK_AUTH_TOKEN`. */
  authToken?: string;
  /** A file with the token, which may be replaced. Wins over `authToken`. Default: `RAFTLOCK_AUTH_TOKEN_FILE`. */
  authTokenFile?: string;
  /** The name that others see as the holder. It need not be unique. Default: `HOST:PID`. */
  owner?: string;
}

export interface LockOptions {
  /** How long the lock stays held if this program dies: 1,000 ms to 24 hours. Default: 30,000. */
  ttl?: number;
  /** How many milliseconds to wait for the lock. 0 only tries. Default: until it is granted. */
  wait?: number;
  /** Hold the lock beside other shared holders. */
  shared?: boolean;
  /** Take so many of `capacity` permits. Default with `capacity`: 1. */
  permits?: number;
  /** How many permits the lock has in all. */
  capacity?: number;
  /** What others see of the holder. At most 4 KiB. */
  metadata?: Record<string, string>;
  /** Ends the wait: the call rejects with its reason. It does nothing to a lock that is held. */
  signal?: AbortSignal;
  /** Called once if somebody revokes the lock. It stays held until its lease ends. */
  onRevoked?: (revocation: Revocation) => void;
}

export interface OnceOptions extends Omit<LockOptions, "shared" | "permits" | "capacity"> {
  /** How long nobody runs the work again: 1,000 ms to 366 days. */
  keep: number;
}

/** One name, or up to 64 that are held together or not at all. */
export type Names = string | readonly string[];

/** What runs under a lock. It must stop when `signal` aborts. */
export type Work<T> = (signal: AbortSignal, lock: Lock) => T | PromiseLike<T>;

/** Who has revoked a lock, and why. */
export interface Revocation {
  readonly by: string;
  readonly reason: string;
}

/** A held lock. It renews itself, and keeps the process alive, until it is released or lost. */
export interface Lock {
  readonly names: readonly string[];
  /** Higher than that of each earlier holder. Give it to what the lock protects. */
  readonly token: bigint;
  /** Aborts at a loss with `LockLost`, at the client's close with `ClientClosed`, and at the release with an `AbortError`. */
  readonly signal: AbortSignal;
  /** Set once the lock is known to be revoked. */
  readonly revocation: Revocation | undefined;
  /** Throws the reason of `signal` if the work must stop. It reads the clock, so it is right after a blocked event loop too. */
  check(): void;
  /** Frees the lock. Takes at most 5 s, and no time after a loss. It never rejects, and may be called again. */
  release(): Promise<void>;
  /** `release`, for `await using`. */
  [Symbol.asyncDispose](): Promise<void>;
}

export interface Holder {
  owner: string;
  token: bigint;
  mode: "exclusive" | "shared" | "permits";
  metadata: Record<string, string>;
  /** What was left of its lease. For people, never for a deadline. */
  remaining: number;
  /** Its work was done once, and the lock stays closed for `remaining`. */
  done: boolean;
  revocation: Revocation | undefined;
}

export interface LockInfo {
  name: string;
  /** Empty if the lock is free. `get` shows up to 1,000, and `watch` at least the newest 16. */
  holders: Holder[];
  holderCount: number;
  waiterCount: number;
}

/** A client of one cluster. One is enough for a program. */
export class Client {
  /**
   * Checks the settings, and throws `InvalidArgument` for a wrong one. The client connects when it is first used.
   * @param endpoints All servers as `host:port`, in a list or with commas. Default: `RAFTLOCK_ENDPOINTS`.
   */
  constructor(endpoints?: string | readonly string[], options?: ClientOptions);

  /** Runs `work` under a lock, and releases it when `work` has ended. Rejects with `LockLost` if it was lost before that. */
  using<T>(names: Names, work: Work<T>): Promise<T>;
  using<T>(names: Names, options: LockOptions, work: Work<T>): Promise<T>;

  /** Waits for a lock, which the caller must release. Rejects with `NotAcquired` when `wait` is over. */
  lock(names: Names, options?: LockOptions): Promise<Lock>;

  /** The lock, or `null` if another has it. Does not wait, unless `wait` says so. */
  tryLock(names: Names, options?: LockOptions): Promise<Lock | null>;

  /**
   * Runs `work` on one of many hosts, and tells whether it ran here. If it throws, another host may run it.
   * Rejects with `MayRunAgain` if it has returned, but the cluster may not know that.
   */
  once(name: string, options: OnceOptions, work: Work<unknown>): Promise<boolean>;

  /** As `using`. But after a loss, when `work` has ended, it waits for the lock and calls `work` again. */
  lead<T>(names: Names, work: Work<T>): Promise<T>;
  lead<T>(names: Names, options: LockOptions, work: Work<T>): Promise<T>;

  /** Who holds a lock, and how many wait for it. */
  get(name: string, options?: { signal?: AbortSignal }): Promise<LockInfo>;

  /** A lock now, and after each change. A slow reader gets the newest state. Ends at `close`; throws the reason of `signal`. */
  watch(name: string, options?: { signal?: AbortSignal }): AsyncGenerator<LockInfo, void, void>;

  /**
   * Ends all waits, aborts the signals of all locks, and releases them. Takes at most 5 s.
   * A lock of `using`, `once` or `lead` stays held until its work has ended, also if that takes longer.
   */
  close(): Promise<void>;
  /** `close`, for `await using`. */
  [Symbol.asyncDispose](): Promise<void>;
}

/** The base of all errors of this package. */
export class RaftLockError extends Error {}
/** Another has the lock. */
export class NotAcquired extends RaftLockError {
  /** Who is in the way. Empty if the server did not say it. */
  readonly holder: string;
}
/** The work of this lock was done once, and the lock is still closed. */
export class AlreadyDone extends RaftLockError {
  /** Who did it. */
  readonly holder: string;
}
/** The lock is not held any more. */
export class LockLost extends RaftLockError {}
/** The work of `once` has run, but the cluster may not know it. */
export class MayRunAgain extends LockLost {}
/** No server answered in time. The message names each one, and the cause. */
export class Unavailable extends RaftLockError {}
/** An argument, a variable or a file is wrong. */
export class InvalidArgument extends RaftLockError {}
/** The servers do not know this client, or do not allow the call. */
export class PermissionDenied extends RaftLockError {}
/** A limit or a quota is reached. */
export class LimitReached extends RaftLockError {}
/** The client was closed. */
export class ClientClosed extends RaftLockError {}
