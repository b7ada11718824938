package raftlock;

import java.util.Deque;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedDeque;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;
import java.util.function.IntUnaryOperator;

/**
 * A cached thread pool that takes no lock and survives the JVM's thread limit.
 *
 * <ul>
 *   <li>While tasks are queued, some thread is about to poll the queue. It wakes or starts the next
 *       thread before it runs its task.
 *   <li>If no thread can be started, tasks stay queued for the existing threads, of which one is
 *       reserved. So `execute` never throws, and its callers need no rollback. They bound their own
 *       tasks.
 * </ul>
 */
final class Workers implements Executor {
    /**
     * The pause after a thread fails to start: short compared to a call's timeout, but long enough
     * not to flood the JVM's log.
     */
    private static final long RETRY_PAUSE = 250;

    /**
     * The lambdas of `retire` are linked in advance. Linking loads classes, which fails after a
     * servlet container has stopped the application's class loader.
     */
    private static final IntUnaryOperator REMOVE_SURPLUS = count -> count > 1 ? count - 1 : count;

    private final String name;
    private final Queue<Runnable> tasks = new ConcurrentLinkedQueue<>();

    /** The idle threads, most recently used first, so that surplus threads time out. */
    private final Deque<Thread> idle = new ConcurrentLinkedDeque<>();

    private final AtomicInteger threads = new AtomicInteger();
    private final Runnable removeLast = threads::decrementAndGet;

    /** A thread is starting, or the timer will retry. */
    private final AtomicBoolean isGrowing = new AtomicBoolean();

    Workers(String name) {
        this.name = name;
    }

    void reserve() {
        if (threads.get() == 0) {
            start();
        }
    }

    @Override
    public void execute(Runnable task) {
        tasks.add(task);
        summon();
    }

    private void summon() {
        if (tasks.isEmpty()) {
            return;
        }
        var thread = idle.poll();
        if (thread != null) {
            LockSupport.unpark(thread);
        } else if (!isGrowing.getAndSet(true)) {
            grow();
        }
    }

    private void grow() {
        try {
            start();
        } catch (OutOfMemoryError limit) {
            Background.at(
                    Background.now() + RETRY_PAUSE,
                    () -> {
                        isGrowing.set(false);
                        summon();
                    });
        }
    }

    private void start() {
        Background.startThread(name, this::work);
        threads.incrementAndGet();
    }

    private void work() {
        isGrowing.set(false);
        do {
            for (var task = tasks.poll(); task != null; task = tasks.poll()) {
                summon();
                run(task);
            }
        } while (awaitTask() || !retire());
        summon();
    }

    /**
     * Reports what the task throws. The thread survives, because it may be impossible to replace.
     */
    static void run(Runnable task) {
        try {
            task.run();
        } catch (Throwable error) {
            report(error);
        }
        Thread.interrupted(); // Clears any interrupt that was meant for the finished task.
    }

    private static void report(Throwable error) {
        try {
            Thread.currentThread()
                    .getUncaughtExceptionHandler()
                    .uncaughtException(Thread.currentThread(), error);
        } catch (Throwable unreportable) {
            // The JVM also ignores a handler that fails.
        }
    }

    /** Parks until a task may be available. Returns false after IDLE_MAX without one. */
    private boolean awaitTask() {
        long end = Background.now() + Background.IDLE_MAX;
        idle.push(Thread.currentThread());
        Thread.interrupted();
        if (tasks.isEmpty()) {
            LockSupport.parkNanos(this, (Background.IDLE_MAX + 1) * 1_000_000);
        }
        return !idle.remove(Thread.currentThread()) || Background.now() < end;
    }

    /**
     * Returns whether this idle thread should exit. The last thread stays while a client needs it.
     */
    private boolean retire() {
        boolean wasSurplus = threads.getAndUpdate(REMOVE_SURPLUS) > 1;
        return wasSurplus || Background.retireIfUnused(removeLast);
    }
}
