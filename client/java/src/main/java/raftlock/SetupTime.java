package raftlock;

import java.util.function.LongSupplier;

/**
 * The time that a new client spends on its own work before it first reaches a server: DNS lookups,
 * class loading, TLS computations. No server is at fault for that time, so it does not count
 * against a call's connect timeout.
 */
final class SetupTime {
    /**
     * The maximum extension of one call's deadline. A resolver with three dead name servers gives
     * up after about this long.
     */
    private static final long ALLOWANCE_MAX = 30_000;

    private record Clock(int threads, long since, long before, boolean isOver) {
        long total() {
            return isOver || threads == 0 ? before : before + Background.now() - since;
        }
    }

    final long connectTimeout;

    /** Callers read it without the monitor. */
    private volatile Clock clock = new Clock(0, 0, 0, false);

    SetupTime(long connectTimeout) {
        this.connectTimeout = connectTimeout;
    }

    /** The clock runs while any thread is between `begin` and `end`. */
    void begin() {
        count(1);
    }

    void end() {
        count(-1);
    }

    /** Stops the clock permanently. */
    synchronized void finish() {
        clock = new Clock(0, 0, clock.total(), true);
    }

    /**
     * The deadline for a call that starts now and does not wait for a lock. It is extended while
     * the setup clock runs.
     */
    LongSupplier callDeadline() {
        long end = Background.now() + connectTimeout;
        long before = clock.total();
        return () -> end + Math.min(clock.total() - before, ALLOWANCE_MAX);
    }

    private void count(int change) {
        if (clock.isOver) {
            return;
        }
        synchronized (this) {
            clock =
                    new Clock(
                            clock.threads + change, Background.now(), clock.total(), clock.isOver);
        }
    }
}
