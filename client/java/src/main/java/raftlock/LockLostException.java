package raftlock;

import raftlock.RaftLockException.Kind;

/** The lock is not held any more. Another may have it. */
public final class LockLostException extends RaftLockException {
    private static final long serialVersionUID = 1;

    LockLostException(String message, Throwable cause) {
        super(Kind.LOST, message, cause);
    }
}
