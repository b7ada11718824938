// The errors that callers see. types.d.ts says when each one happens.
"use strict";

class RaftLockError extends Error {
  name = "RaftLockError";
  code = "ERR_RAFTLOCK";

  /** @returns {{ name: string, code: string, message: string }} */
  toJSON() {
    return { ...this, message: this.message };
  }
}

class NotAcquired extends RaftLockError {
  name = "NotAcquired";
  code = "ERR_RAFTLOCK_NOT_ACQUIRED";

  /**
   * @param {string} [message]
   * @param {ErrorOptions & { holder?: string }} [options]
   */
  constructor(message, options) {
    super(message, options);
    this.holder = options?.holder ?? "";
  }
}

class AlreadyDone extends RaftLockError {
  name = "AlreadyDone";
  code = "ERR_RAFTLOCK_ALREADY_DONE";

  /**
   * @param {string} [message]
   * @param {ErrorOptions & { holder?: string }} [options]
   */
  constructor(message, options) {
    super(message, options);
    this.holder = options?.holder ?? "";
  }
}

class LockLost extends RaftLockError {
  name = "LockLost";
  code = "ERR_RAFTLOCK_LOCK_LOST";

  /**
   * @param {string} [message]
   * @param {ErrorOptions & { reason?: import("../types.js").LossReason }} [options]
   */
  constructor(message, options) {
    super(message, options);
    this.reason = options?.reason ?? "expired";
  }
}

class MayRunAgain extends LockLost {
  name = "MayRunAgain";
  code = "ERR_RAFTLOCK_MAY_RUN_AGAIN";
}

class Unavailable extends RaftLockError {
  name = "Unavailable";
  code = "ERR_RAFTLOCK_UNAVAILABLE";
}

class InvalidArgument extends RaftLockError {
  name = "InvalidArgument";
  code = "ERR_RAFTLOCK_INVALID_ARGUMENT";
}

class PermissionDenied extends RaftLockError {
  name = "PermissionDenied";
  code = "ERR_RAFTLOCK_PERMISSION_DENIED";
}

class LimitReached extends RaftLockError {
  name = "LimitReached";
  code = "ERR_RAFTLOCK_LIMIT_REACHED";
}

class ClientClosed extends RaftLockError {
  name = "ClientClosed";
  code = "ERR_RAFTLOCK_CLIENT_CLOSED";
}

module.exports = {
  AlreadyDone,
  ClientClosed,
  InvalidArgument,
  LimitReached,
  LockLost,
  MayRunAgain,
  NotAcquired,
  PermissionDenied,
  RaftLockError,
  Unavailable,
};
