package raftlock;

/** Every failure of this package. Programs decide by {@link #kind()}; the message is for people. */
public class RaftLockException extends RuntimeException {
    private static final long serialVersionUID = 1;

    /** What went wrong. */
    public enum Kind {
        /** Another has the lock: a {@link NotAcquiredException}. */
        BUSY,
        /** The lock is not held any more: a {@link LockLostException}. */
        LOST,
        /** The work of this lock was done {@linkplain LockRequest#once once}. */
        DONE,
        /** The work of {@link LockRequest#once} has run, but the cluster may not know it. */
        MAY_RUN_AGAIN,
        /** No server answered in time. */
        UNAVAILABLE,
        /** An argument, a setting or a file is wrong. */
        INVALID,
        /** The servers do not know this client, or do not allow it this. */
        DENIED,
        /** A limit of the cluster or a quota is reached. */
        LIMIT,
        /** The client or the watch was closed. */
        CLOSED,
        /** Any other refusal by a server. */
        OTHER
    }

    /** What went wrong. */
    private final Kind kind;

    RaftLockException(Kind kind, String message, Throwable cause) {
        super(message, cause);
        this.kind = kind;
    }

    /** {@return what went wrong} */
    public Kind kind() {
        return kind;
    }

    static RaftLockException invalid(String message) {
        return new RaftLockException(Kind.INVALID, message, null);
    }

    static RaftLockException closed() {
        return new RaftLockException(Kind.CLOSED, "the client is closed", null);
    }
}
