package raftlock;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Consumer;

/**
 * Carries one client's events to its hook and to the log. Each has its own queue, so neither delays
 * the other, a renewal or a signal.
 */
final class Events {
    /**
     * How long closing waits for the queues: ample for a hook that updates metrics, and short if
     * the hook hangs.
     */
    private static final long FLUSH_LIMIT = 2_000;

    /** The application's event hook, or null. */
    private final Consumer<LockEvent> hook;

    private final SerialQueue toHook = new SerialQueue();
    private final SerialQueue toLog = new SerialQueue();
    private final AtomicLong dropped = new AtomicLong();

    Events(Consumer<LockEvent> hook) {
        this.hook = hook;
    }

    /**
     * Whether routine events are logged. This calls the logger, so use it only on the application's
     * thread.
     */
    static boolean logsRoutine() {
        return Background.LOG.isLoggable(Level.DEBUG);
    }

    /** An event that is logged at debug level, if at all. */
    void routine(LockEvent event, boolean isLogged) {
        if (isLogged) {
            log(Level.DEBUG, event.toString(), null);
        }
        deliver(event);
    }

    /** Calls the logger, like `logsRoutine`. */
    void failed(List<String> names, long waited, FailureKind failure) {
        boolean isLogged = logsRoutine();
        if (hook != null || isLogged) {
            routine(new LockEvent.Failed(names, Duration.ofMillis(waited), failure), isLogged);
        }
    }

    void lost(LockEvent.Lost event) {
        warn(
                event.message()
                        + " (cause "
                        + event.cause()
                        + ", fencing token "
                        + event.token()
                        + ", held for "
                        + event.holdTime().toMillis()
                        + " ms)");
        deliver(event);
    }

    void failover(LockEvent.Failover event) {
        log(Level.INFO, "failing over from " + event.endpoint() + ": " + event.reason(), null);
        deliver(event);
    }

    void warn(String message) {
        log(Level.WARNING, message, null);
    }

    void flush() {
        long deadline = Background.now() + FLUSH_LIMIT;
        toHook.flush(deadline);
        toLog.flush(deadline);
    }

    private void deliver(LockEvent event) {
        if (hook == null || toHook.offer(() -> callHook(event))) {
            return;
        }
        long count = dropped.incrementAndGet();
        // Warn only at powers of two, so that a hook that hangs does not flood the log.
        if (Long.bitCount(count) == 1) {
            warn("the event hook is too slow; events dropped so far: " + count);
        }
    }

    private void callHook(LockEvent event) {
        try {
            hook.accept(event);
        } catch (Throwable error) {
            log(Level.WARNING, "the event hook failed on " + event, error);
        }
    }

    private void log(Level level, String message, Throwable error) {
        toLog.offer(() -> Background.LOG.log(level, message, error));
    }
}
