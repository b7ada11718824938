import raftlock.LockClient;
import raftlock.RaftLockException;

import java.time.Duration;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.concurrent.ForkJoinPool;

/**
 * The conformance driver's `starve` command: 2,000 virtual threads that each acquire a lock and
 * burn CPU in a loop. Java 17 uses the common pool instead.
 */
final class Load {
    private static final int TASKS = 2_000;
    private static final long STEP_NANOS = 5_000_000;

    private Load() {}

    /** Returns a latch that opens when all tasks have finished. */
    static CountDownLatch start(LockClient client, Duration duration)
            throws ReflectiveOperationException {
        long end = System.nanoTime() + duration.toNanos();
        var ended = new CountDownLatch(TASKS);
        var scheduler = scheduler();
        for (int task = 0; task < TASKS; task++) {
            var request = client.lock("load/" + task);
            scheduler.execute(
                    () -> {
                        try {
                            while (System.nanoTime() - end < 0) {
                                request.run(guard -> compute());
                            }
                        } catch (InterruptedException | RaftLockException starved) {
                            // These failures do not matter: the suite checks only the locks that it
                            // requested.
                        } finally {
                            ended.countDown();
                        }
                    });
        }
        return ended;
    }

    private static void compute() {
        for (long end = System.nanoTime() + STEP_NANOS; System.nanoTime() - end < 0; ) {
            Thread.onSpinWait();
        }
    }

    private static Executor scheduler() throws ReflectiveOperationException {
        if (Runtime.version().feature() < 21) {
            return ForkJoinPool.commonPool();
        }
        return (Executor) Executors.class.getMethod("newVirtualThreadPerTaskExecutor").invoke(null);
    }
}
