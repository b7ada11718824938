package raftlock;

import raftlock.RaftLockException.Kind;

/** Thrown when a lock is still unavailable after the maximum wait. */
public final class NotAcquiredException extends RaftLockException {
    private static final long serialVersionUID = 1;

    /** The owner that blocked the request. */
    private final String holder;

    /**
     * Creates an exception, for example for a mock to throw.
     *
     * @param message the description of the failure
     * @param holder the owner that blocked the request, or an empty string
     */
    public NotAcquiredException(String message, String holder) {
        super(Kind.BUSY, message, null);
        this.holder = holder;
    }

    /**
     * {@return the owner that holds the lock or is first in its queue, or an empty string if
     * unknown}
     */
    public String holder() {
        return holder;
    }
}
