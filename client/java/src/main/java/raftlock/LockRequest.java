package raftlock;

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import raftlock.RaftLockException.Kind;

/**
 * Which lock to take, and how. It holds nothing and never changes: each option returns a new request, and all threads may share one.
 * A lock is not re-entrant. All failures but an interrupt are a {@link RaftLockException}.
 */
public final class LockRequest {
    /**
     * Work under a lock.
     *
     * @param <E> what it throws
     */
    @FunctionalInterface
    public interface Work<E extends Exception> {
        /**
         * Does the work, on the caller's thread.
         *
         * @param guard the held lock
         * @throws E if it fails
         * @throws InterruptedException if it is told to stop
         */
        void run(Guard guard) throws E, InterruptedException;
    }

    /** As many as the other clients take. */
    private static final int NAMES_MAX = 64;

    private final RaftLock client;
    private final List<String> names;
    /** Fields of the call Lock. */
    private final Map<String, Object> terms;
    private final long wait;
    private final boolean interrupts;

    private LockRequest(RaftLock client, List<String> names, Map<String, Object> terms, long wait, boolean interrupts) {
        this.client = client;
        this.names = names;
        this.terms = terms;
        this.wait = wait;
        this.interrupts = interrupts;
    }

    static LockRequest of(RaftLock client, List<String> names, long ttl) {
        if (names.isEmpty() || names.size() > NAMES_MAX) throw RaftLockException.invalid("name 1 to 64 locks, not " + names.size());
        if (Set.copyOf(names).size() < names.size()) throw RaftLockException.invalid("a lock is named twice: " + names);
        return new LockRequest(client, names, Map.of("ttlMs", ttl), Background.NEVER, true);
    }

    /**
     * {@return this request with another TTL}
     *
     * @param ttl how long the lock outlives a dead holder: 1 second to 24 hours
     */
    public LockRequest ttl(Duration ttl) {
        return with(Map.of("ttlMs", checkedTtl(ttl)));
    }

    /**
     * {@return this request with a limit for its wait} Without one it waits until it is granted, also through outages.
     *
     * @param wait zero or less only tries
     */
    public LockRequest waitAtMost(Duration wait) {
        long limit = Math.max(0, Math.min(TimeUnit.MILLISECONDS.convert(wait), Background.NEVER));
        return new LockRequest(client, names, terms, limit, interrupts);
    }

    /** {@return this request for a lock beside other shared holders} */
    public LockRequest shared() {
        return with(Map.of("mode", "MODE_SHARED", "permits", 0, "capacity", 0));
    }

    /**
     * {@return this request for a part of a semaphore}
     *
     * @param permits how many to take
     * @param capacity how many there are
     */
    public LockRequest permits(int permits, int capacity) {
        if (permits < 1 || permits > capacity) throw RaftLockException.invalid("permits are 1 to " + capacity + ", not " + permits);
        return with(Map.of("mode", "MODE_PERMITS", "permits", permits, "capacity", capacity));
    }

    /**
     * {@return this request with metadata}
     *
     * @param metadata what others see beside the holder: at most 4 KiB
     */
    public LockRequest metadata(Map<String, String> metadata) {
        return with(Map.of("metadata", Map.copyOf(metadata)));
    }

    /** {@return this request for a guard that interrupts nobody} Use it if the guard leaves the thread that acquires it. */
    public LockRequest withoutInterrupt() {
        return new LockRequest(client, names, terms, wait, false);
    }

    /**
     * Waits for the lock.
     *
     * @return the guard, for try-with-resources
     * @throws NotAcquiredException if the wait is over
     * @throws InterruptedException if the wait is interrupted; its place is given back
     */
    public Guard acquire() throws InterruptedException {
        return new Acquisition(client, terms, (Long) terms.get("ttlMs"), wait).run(names, interrupts ? Interrupts.ofThisThread() : null);
    }

    /**
     * Takes the lock if it is free, or gets free within {@link #waitAtMost}.
     *
     * @return the guard, or nothing if another has the lock
     * @throws InterruptedException as {@link #acquire()}
     */
    public Optional<Guard> tryAcquire() throws InterruptedException {
        try {
            return Optional.of((wait == Background.NEVER ? waitAtMost(Duration.ZERO) : this).acquire());
        } catch (NotAcquiredException busy) {
            return Optional.empty();
        }
    }

    /**
     * Holds the lock while the work runs.
     *
     * @param <E> what the work throws
     * @param work is interrupted at a loss
     * @throws LockLostException if the lock was lost before the work's end; its cause is what the work has thrown
     * @throws E if the work fails
     * @throws InterruptedException for an interrupt that is not of this lock's loss
     */
    public <E extends Exception> void run(Work<E> work) throws E, InterruptedException {
        var guard = acquire();
        perform(work, guard);
        guard.close();
    }

    /**
     * Runs the work on one of many hosts. The others wait, and one of them runs it if it throws. Needs one name and an exclusive lock.
     *
     * @param <E> what the work throws
     * @param keep how long it counts as done: 1 second to 366 days
     * @param work counts as done if it returns
     * @return true if it has run here, false if it was done before
     * @throws RaftLockException of the kind LOST or MAY_RUN_AGAIN if it has begun here, but may run again
     * @throws E if the work fails
     * @throws InterruptedException as {@link #run}
     */
    public <E extends Exception> boolean once(Duration keep, Work<E> work) throws E, InterruptedException {
        long kept = checked(keep, Duration.ofDays(366), "keep is 1 s to 366 days");
        if (names.size() > 1 || terms.containsKey("mode")) throw RaftLockException.invalid("once needs one name and an exclusive lock");
        Guard guard;
        try {
            guard = acquire();
        } catch (RaftLockException error) {
            if (error.kind() == Kind.DONE) return false;
            throw error;
        }
        perform(work, guard);
        guard.finish(kept);
        return true;
    }

    /**
     * Leads until the work returns. After a loss, when the work has ended, it waits for the lock and runs the work again.
     * To end it from outside, close the client.
     *
     * @param <E> what the work throws
     * @param work is interrupted at a loss
     * @throws E if the work fails while it leads
     * @throws InterruptedException as {@link #run}
     */
    public <E extends Exception> void lead(Work<E> work) throws E, InterruptedException {
        while (true) {
            var guard = acquire();
            try {
                perform(work, guard);
                guard.resign();
                return;
            } catch (LockLostException lost) {
                if (!guard.wasLost()) throw lost; // It is of another lock, which the work took.
                Background.LOG.log(System.Logger.Level.WARNING, lost.getMessage() + "; waiting to lead again");
            }
        }
    }

    static long checkedTtl(Duration ttl) {
        return checked(ttl, Duration.ofHours(24), "a TTL is 1 s to 24 h");
    }

    private static long checked(Duration time, Duration most, String rule) {
        if (time.getSeconds() < 1 || time.compareTo(most) > 0) {
            throw RaftLockException.invalid(rule + ", not " + time.toString().substring(2).toLowerCase(Locale.ROOT));
        }
        return time.toMillis();
    }

    /** Closes the guard if the work throws. A loss wins over an exception, which it has probably caused, but not over an Error. */
    private static <E extends Exception> void perform(Work<E> work, Guard guard) throws E, InterruptedException {
        try {
            work.run(guard);
        } catch (Error fatal) {
            try (guard) {
                throw fatal;
            }
        } catch (Throwable failure) {
            guard.close(failure);
            throw failure;
        }
    }

    private LockRequest with(Map<String, ?> changes) {
        var changed = new HashMap<>(terms);
        changed.putAll(changes);
        return new LockRequest(client, names, changed, wait, interrupts);
    }
}
