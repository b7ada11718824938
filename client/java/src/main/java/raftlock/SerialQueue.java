package raftlock;

import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * Runs the application's callbacks in order, on a thread that is borrowed only while there are any.
 * Adding one takes no lock.
 */
final class SerialQueue {
    /**
     * The queue's capacity: several seconds of events at full speed, which take a few megabytes.
     */
    static final int TASKS_MAX = 65_536;

    private final Queue<Runnable> tasks = new ConcurrentLinkedQueue<>();

    /**
     * The number of queued and running tasks. The caller that increments it from 0 starts the
     * thread.
     */
    private final AtomicInteger unfinished = new AtomicInteger();

    private volatile Thread runner;

    /** False if the queue is full. */
    boolean offer(Runnable task) {
        if (unfinished.get() > TASKS_MAX) {
            return false;
        }
        add(task);
        return true;
    }

    /**
     * Waits for the tasks that are queued now. Returns immediately if a task calls it. Leaves the
     * interrupt flag as it is.
     */
    void flush(long deadline) {
        if (unfinished.get() == 0 || runner == Thread.currentThread()) {
            return;
        }
        var reached = new CompletableFuture<Void>();
        Runnable complete = () -> reached.complete(null);
        var timer = Background.at(deadline, complete);
        add(complete);
        reached.join();
        timer.cancel(false);
    }

    private void add(Runnable task) {
        tasks.add(task);
        if (unfinished.getAndIncrement() == 0) {
            Background.THREADS.execute(this::drain);
        }
    }

    private void drain() {
        do {
            runner = Thread.currentThread();
            try {
                tasks.remove().run();
            } catch (RuntimeException | Error unreportable) {
                // The logger itself has failed. Later tasks must still run.
            }
            runner = null;
        } while (unfinished.decrementAndGet() > 0);
    }
}
