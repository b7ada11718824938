package raftlock;

import raftlock.RaftLockException.Kind;

/** The wait is over, and another has the lock. */
public final class NotAcquiredException extends RaftLockException {
    private static final long serialVersionUID = 1;

    /** Who is in the way. */
    private final String holder;

    NotAcquiredException(String message, String holder) {
        super(Kind.BUSY, message, null);
        this.holder = holder;
    }

    /** {@return the owner who is in the way; empty if the server named none} */
    public String holder() {
        return holder;
    }
}
