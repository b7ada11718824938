package raftlock;

import raftlock.RaftLockException.Kind;

import java.io.IOException;
import java.net.ConnectException;

/** The error of one attempt, classified so that a call can decide whether to retry. */
final class Failure extends Exception {
    /** The error code for an attempt that got no valid RaftLock response. */
    static final String SILENT = "silent";

    static final String PORT_HINT =
            "check that this is the client port (50051 by default) and that any proxy has a healthy backend";

    private static final long serialVersionUID = 1;

    /** Caps the retry delay that a server asks for. */
    private static final long RETRY_DELAY_MAX = 10_000;

    final String code;
    final String reason;

    /** The pause that the server asks for. */
    final long delay;

    /**
     * The longest wait that the cluster allows. It is 0 if the error states no limit, or if the
     * cluster forbids waiting.
     */
    final long waitMax;

    Failure(String code, String reason, String message, long delay) {
        this(code, reason, message, delay, 0);
    }

    private Failure(String code, String reason, String message, long delay, long waitMax) {
        super(message, null, false, false);
        this.code = code;
        this.reason = reason;
        this.delay = Math.min(delay, RETRY_DELAY_MAX);
        this.waitMax = waitMax;
    }

    static Failure silent(String message) {
        return new Failure(SILENT, "", message, 0);
    }

    static Failure ofTransport(Throwable error) {
        if (error instanceof ConnectException) {
            return silent("cannot connect; is the server running? (" + error.getMessage() + ")");
        }
        // This package throws plain IOExceptions, whose messages need no class name.
        return silent(
                error.getClass() == IOException.class ? error.getMessage() : error.toString());
    }

    /**
     * Parses an error. A unary call has the reason, metadata and retry delay in `details`, and a
     * Batch operation has them as plain fields.
     */
    static Failure of(Json error) {
        var reason = error.text("reason");
        long delay = error.number("retryAfterMs");
        long waitMax = error.get("metadata").number("wait_ms_max");
        for (var detail : error.get("details").items()) {
            var debug = detail.get("debug");
            if (reason.isEmpty()) {
                reason = debug.text("reason");
            }
            if (waitMax == 0) {
                waitMax = debug.get("metadata").number("wait_ms_max");
            }
            var seconds = debug.text("retryDelay").replace("s", "");
            if (!seconds.isEmpty()) {
                delay = Math.round(Double.parseDouble(seconds) * 1_000);
            }
        }
        return new Failure(error.text("code"), reason, error.text("message"), delay, waitMax);
    }

    /** Whether the server is healthy, but has no capacity for this call. */
    boolean isBusy() {
        return reason.equals("QUEUE_BUSY") || reason.equals("TOO_MANY_WATCHES");
    }

    /** The server cannot serve any call at present, but another one may. */
    boolean isOutage() {
        return kind() == Kind.UNAVAILABLE && !isBusy();
    }

    boolean isRateLimit() {
        return reason.equals("RATE_LIMITED");
    }

    /** Whether the server executed nothing, because it is alone in its cluster. */
    boolean isSingleServer() {
        return reason.equals("SINGLE_SERVER");
    }

    Kind kind() {
        return switch (code) {
            case SILENT, "unavailable", "deadline_exceeded", "aborted", "canceled" ->
                    Kind.UNAVAILABLE;
            case "invalid_argument" -> Kind.INVALID;
            case "permission_denied", "unauthenticated" -> Kind.DENIED;
            case "resource_exhausted" -> Kind.LIMIT;
            default -> Kind.OTHER;
        };
    }

    /**
     * Converts the failure of a call to a public exception with the current thread's stack trace.
     */
    static RaftLockException toError(Throwable cause) {
        return new RaftLockException(
                cause instanceof Failure failure ? failure.kind() : Kind.OTHER,
                cause.getMessage(),
                cause);
    }
}
