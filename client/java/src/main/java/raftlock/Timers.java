package raftlock;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentNavigableMap;
import java.util.concurrent.ConcurrentSkipListMap;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;

/**
 * A single-threaded scheduler. Tasks that are due at the same time run in submission order. Unlike
 * ScheduledThreadPoolExecutor, it shares no lock with the threads that schedule and cancel tasks.
 */
final class Timers {
    /** A sleep stops during a suspend, so this is how late a task can be after a resume. */
    private static final long SLEEP_MAX = 1_000;

    private record Key(long time, long number) implements Comparable<Key> {
        @Override
        public int compareTo(Key other) {
            return time != other.time
                    ? Long.compare(time, other.time)
                    : Long.compare(number, other.number);
        }
    }

    private final String name;
    private final ConcurrentNavigableMap<Key, Runnable> tasks = new ConcurrentSkipListMap<>();
    private final AtomicLong numbers = new AtomicLong();
    private volatile Thread thread;

    /** The thread must be unparked for a task that is due before this. */
    private volatile long wakesAt = Long.MIN_VALUE;

    /** Guarded by the monitor of {@link Background}. */
    private boolean isRunning;

    /**
     * Linked in advance, because the application's class loader may have stopped when the thread
     * retires.
     */
    private final Runnable retire = () -> isRunning = false;

    Timers(String name) {
        this.name = name;
    }

    void reserve() {
        if (!isRunning) {
            Background.startThread(name, this::run);
        }
        isRunning = true;
    }

    Future<?> at(long time, Runnable action) {
        // Canceling an incomplete CompletableFuture would create an exception, with its stack
        // trace, for every endless wait.
        if (time >= Background.NEVER) {
            return CompletableFuture.completedFuture(null);
        }
        var key = new Key(time, numbers.incrementAndGet());
        var task =
                new FutureTask<Void>(action, null) {
                    @Override
                    protected void done() {
                        if (isCancelled()) {
                            tasks.remove(key);
                        }
                    }
                };
        tasks.put(key, task);
        if (time < wakesAt) {
            LockSupport.unpark(thread);
        }
        return task;
    }

    boolean isCurrentThread() {
        return thread == Thread.currentThread();
    }

    private void run() {
        thread = Thread.currentThread();
        while (true) {
            var first = tasks.firstEntry();
            if (first == null && Background.retireIfUnused(retire)) {
                return;
            }
            if (first == null || first.getKey().time > Background.now()) {
                sleep();
            } else if (tasks.remove(first.getKey()) != null) {
                first.getValue().run();
            }
        }
    }

    private void sleep() {
        // Set first, so that any task added after the queue is read unparks this thread.
        wakesAt = Long.MAX_VALUE;
        var first = tasks.firstEntry();
        long now = Background.now();
        long until =
                Math.min(now + SLEEP_MAX, first == null ? Background.NEVER : first.getKey().time);
        wakesAt = until;
        Thread.interrupted(); // A stray interrupt would make this thread spin.
        long delay = Math.max(0, until - now); // A time in the distant past would overflow below.
        LockSupport.parkNanos(this, delay * 1_000_000);
        wakesAt = Long.MIN_VALUE;
    }
}
