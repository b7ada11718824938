package raftlock;

import raftlock.RaftLockException.Kind;

import java.util.Objects;

/** Thrown when a lock is no longer held. Another client may already have acquired it. */
public final class LockLostException extends RaftLockException {
    private static final long serialVersionUID = 1;

    /** Why the lock was lost. */
    private final LossCause lossCause;

    /**
     * Creates an exception, for example for a mock to throw.
     *
     * @param lossCause why the lock was lost
     * @param message the description of the loss
     */
    public LockLostException(LossCause lossCause, String message) {
        this(lossCause, message, null);
    }

    LockLostException(LossCause lossCause, String message, Throwable cause) {
        super(Kind.LOST, message, cause);
        this.lossCause = Objects.requireNonNull(lossCause);
    }

    /**
     * {@return why the lock was lost} In contrast, {@link #getCause()} is the exception that the
     * work threw, if any.
     */
    public LossCause lossCause() {
        return lossCause;
    }
}
