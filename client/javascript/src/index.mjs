// The entry point for `import`. It shares one copy of the code with `require`.

import "./preload.mjs";
import shared from "./index.js";

export default shared;
export const {
  Client,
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
} = shared;
