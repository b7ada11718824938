package raftlock;

import java.time.Duration;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.Lock;

/**
 * An exclusive lock that is reentrant per thread, like {@link
 * java.util.concurrent.locks.ReentrantLock}. Get one from {@link LockRequest#asLock()}. All
 * instances with the same client and lock name count re-entries together, and the options of the
 * outermost acquisition apply.
 *
 * <p>A loss interrupts the holding thread, unless the request is {@linkplain
 * LockRequest#withoutInterrupt() without interrupts}. Afterwards, re-entry and the last {@link
 * #unlock()} throw {@link LockLostException}.
 */
public final class NamedLock implements Lock {
    record Key(Thread thread, String name) {}

    record Entry(Guard guard, long count) {}

    private final Map<Key, Entry> entries;
    private final LockRequest request;
    private final String name;

    NamedLock(Map<Key, Entry> entries, LockRequest request, String name) {
        this.entries = entries;
        this.request = request;
        this.name = name;
    }

    /**
     * Waits indefinitely for the lock. An interrupt moves the request to the back of the queue, and
     * the interrupt flag stays set.
     */
    @Override
    public void lock() {
        enterUninterruptibly(Background.NEVER);
    }

    @Override
    public void lockInterruptibly() throws InterruptedException {
        enter(Background.NEVER);
    }

    @Override
    public boolean tryLock() {
        return enterUninterruptibly(0);
    }

    @Override
    public boolean tryLock(long time, TimeUnit unit) throws InterruptedException {
        return enter(unit.toMillis(time));
    }

    /**
     * Undoes one acquisition by this thread. The last call releases the lock, like {@link
     * Guard#close()}.
     *
     * @throws IllegalMonitorStateException if this thread has not acquired the lock
     * @throws LockLostException from the last call, if the lock was lost
     */
    @Override
    public void unlock() {
        var entry = entry();
        if (entry.count > 1) {
            entries.put(key(), new Entry(entry.guard, entry.count - 1));
        } else {
            entries.remove(key()).guard.close();
        }
    }

    /**
     * Not supported.
     *
     * @throws UnsupportedOperationException always
     */
    @Override
    public Condition newCondition() {
        throw new UnsupportedOperationException("a distributed lock has no conditions");
    }

    /**
     * {@return the fencing token, which re-entry does not change}
     *
     * @throws IllegalMonitorStateException if this thread has not acquired the lock
     */
    public long token() {
        return entry().guard.token();
    }

    /**
     * {@return whether this thread has acquired the lock and has not lost it} Call {@link
     * #unlock()} even if this is false.
     */
    public boolean isHeld() {
        var entry = entries.get(key());
        return entry != null && entry.guard.isHeld();
    }

    @Override
    public String toString() {
        return "NamedLock[name=" + name + "]";
    }

    private boolean enter(long wait) throws InterruptedException {
        var entry = entries.get(key());
        if (entry != null) {
            // This comes first, because a pending interrupt may signal this loss.
            checkReentry(entry.guard);
        }
        if (Thread.interrupted()) {
            throw new InterruptedException();
        }
        try {
            var guard =
                    entry != null
                            ? entry.guard
                            : request.waitAtMost(Duration.ofMillis(wait)).acquire();
            entries.put(key(), new Entry(guard, entry != null ? entry.count + 1 : 1));
            return true;
        } catch (NotAcquiredException busy) {
            return false;
        }
    }

    /**
     * Throws if the lock was lost. The message adds advice, because after a missing `unlock`, the
     * error surfaces much later, in unrelated work on the same pool thread.
     */
    private static void checkReentry(Guard guard) {
        try {
            guard.check();
        } catch (LockLostException lost) {
            var advice =
                    "; this thread must call unlock() for each earlier acquisition before it can acquire the lock again";
            throw new LockLostException(lost.lossCause(), lost.getMessage() + advice);
        }
    }

    private boolean enterUninterruptibly(long wait) {
        boolean wasInterrupted = false;
        try {
            while (true) {
                try {
                    return enter(wait);
                } catch (InterruptedException interrupted) {
                    wasInterrupted = true;
                }
            }
        } finally {
            if (wasInterrupted) {
                Thread.currentThread().interrupt();
            }
        }
    }

    private Entry entry() {
        var entry = entries.get(key());
        if (entry == null) {
            throw new IllegalMonitorStateException("lock " + name + " is not held by this thread");
        }
        return entry;
    }

    private Key key() {
        return new Key(Thread.currentThread(), name);
    }
}
