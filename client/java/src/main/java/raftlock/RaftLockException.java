package raftlock;

/**
 * The base class of this package's exceptions. Branch on {@link #kind()}, because messages may
 * change between releases.
 */
public class RaftLockException extends RuntimeException {
    private static final long serialVersionUID = 1;

    /** The category of a failure. */
    public enum Kind {
        /** The lock is unavailable. See {@link NotAcquiredException}. */
        BUSY,
        /** The lock is no longer held. See {@link LockLostException}. */
        LOST,
        /** The lock is marked done, for example by {@link LockRequest#once}. */
        DONE,
        /**
         * The work passed to {@link LockRequest#once} or {@code every} returned, but it had been
         * told to stop, or the done mark was not confirmed.
         */
        MAY_RUN_AGAIN,
        /** No server could serve the request in time. */
        UNAVAILABLE,
        /** An argument, setting or file is invalid. */
        INVALID,
        /** Authentication failed, or the principal lacks a required permission. */
        DENIED,
        /** A cluster limit or a quota has been reached. */
        LIMIT,
        /** The client or the watch has been closed. */
        CLOSED,
        /** The server returned some other error. */
        OTHER
    }

    /** The category of this failure. */
    private final Kind kind;

    /**
     * Creates an exception, for example for a mock to throw.
     *
     * @param kind the category of the failure
     * @param message the description of the failure
     */
    public RaftLockException(Kind kind, String message) {
        this(kind, message, null);
    }

    /**
     * Creates an exception with a cause.
     *
     * @param kind the category of the failure
     * @param message the description of the failure
     * @param cause the underlying exception, or null
     */
    public RaftLockException(Kind kind, String message, Throwable cause) {
        super(message, cause);
        this.kind = kind;
    }

    /** {@return the category of this failure} */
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
