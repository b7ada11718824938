package raftlock;

import java.util.Locale;

/**
 * Why an acquisition {@linkplain LockEvent.Failed failed}. Later releases may add kinds, so a
 * switch needs a default branch.
 */
public enum FailureKind {
    /** A request that does not wait found the lock unavailable. */
    BUSY,
    /** The lock was still unavailable after a positive maximum wait. */
    TIMEOUT,
    /** The lock is marked done, and the request is not a job. */
    DONE,
    /** No server could serve the request in time. */
    UNAVAILABLE,
    /** Authentication failed, or the principal lacks a required permission. */
    PERMISSION_DENIED,
    /** A cluster limit or a quota has been reached, or the lock's queue is full. */
    LIMIT_REACHED,
    /** The request failed with {@link RaftLockException.Kind#INVALID}. */
    INVALID_ARGUMENT,
    /** The request failed in any other way. */
    OTHER;

    /** {@return the metric label that all RaftLock clients share, such as {@code limit_reached}} */
    public String label() {
        return name().toLowerCase(Locale.ROOT);
    }

    /** Classifies the error of a request whose maximum wait is `wait`. */
    static FailureKind of(RuntimeException error, long wait) {
        if (!(error instanceof RaftLockException known)) {
            return OTHER;
        }
        return switch (known.kind()) {
            case BUSY -> wait == 0 ? BUSY : TIMEOUT;
            case DONE -> DONE;
            case UNAVAILABLE -> UNAVAILABLE;
            case DENIED -> PERMISSION_DENIED;
            case LIMIT -> LIMIT_REACHED;
            case INVALID -> INVALID_ARGUMENT;
            default -> OTHER;
        };
    }
}
