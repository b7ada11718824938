// The errors that callers see. types.d.ts says when each one happens.

export class RaftLockError extends Error {
  name = "RaftLockError";
}

export class NotAcquired extends RaftLockError {
  name = "NotAcquired";
  holder = "";
}

export class AlreadyDone extends RaftLockError {
  name = "AlreadyDone";
  holder = "";
}

export class LockLost extends RaftLockError {
  name = "LockLost";
}

export class MayRunAgain extends LockLost {
  name = "MayRunAgain";
}

export class Unavailable extends RaftLockError {
  name = "Unavailable";
}

export class InvalidArgument extends RaftLockError {
  name = "InvalidArgument";
}

export class PermissionDenied extends RaftLockError {
  name = "PermissionDenied";
}

export class LimitReached extends RaftLockError {
  name = "LimitReached";
}

export class ClientClosed extends RaftLockError {
  name = "ClientClosed";
}
