package raftlock;

import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicReference;

/**
 * When a lease ends, by this process's clock. Once any thread has seen it pass, it never moves
 * again, so no renewal revives a lease that was reported as lost. It takes no lock. Any thread may
 * read it, but only one at a time may change it.
 */
final class Deadline {
    private record State(long time, boolean hasPassed) {}

    private final AtomicReference<State> state = new AtomicReference<>(new State(0, true));
    private final Runnable action;
    private volatile Future<?> timer;

    /**
     * `action` runs on the watchdog when the deadline is reached. It may also run for an earlier
     * deadline that has just been moved.
     */
    Deadline(Runnable action) {
        this.action = action;
    }

    void start(long time) {
        state.set(new State(time, false));
        timer = Background.WATCHDOG.at(time, action);
    }

    /** Changes the deadline, unless a thread has already seen it pass. */
    void moveTo(long time) {
        var before = state.get();
        if (before.hasPassed || !state.compareAndSet(before, new State(time, false))) {
            return;
        }
        timer.cancel(false);
        timer = Background.WATCHDOG.at(time, action);
    }

    /** Marks the deadline as passed, without running the action. */
    void passNow() {
        state.updateAndGet(before -> new State(Math.min(before.time, Background.now()), true));
    }

    void cancelTimer() {
        if (timer != null) {
            timer.cancel(false);
        }
    }

    /** The deadline, or 0 before `start`. */
    long time() {
        return state.get().time;
    }

    /**
     * Compares the deadline with the clock, because the watchdog may be late. True before `start`.
     */
    boolean hasPassed() {
        while (true) {
            var seen = state.get();
            if (seen.hasPassed) {
                return true;
            }
            if (Background.now() < seen.time) {
                return false;
            }
            state.compareAndSet(seen, new State(seen.time, true));
        }
    }
}
