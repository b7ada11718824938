package raftlock;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;

/**
 * The clock and the threads of all clients. All times in this package are milliseconds on this clock.
 * The threads are daemons, and end when they are idle. The common pool is not used: the application may keep it busy.
 */
final class Background {
    /** A time that never comes, and to which a time can still be added. */
    static final long NEVER = Long.MAX_VALUE / 4;
    static final System.Logger LOG = System.getLogger("raftlock");
    /** For all that may block. */
    static final Executor THREADS = Executors.newCachedThreadPool(task -> daemon(task, "raftlock"));

    private static final long ORIGIN = System.nanoTime();
    private static final ScheduledThreadPoolExecutor TIMER = new ScheduledThreadPoolExecutor(1, task -> daemon(task, "raftlock-timer"));

    static {
        TIMER.setRemoveOnCancelPolicy(true);
        TIMER.setKeepAliveTime(1, TimeUnit.MINUTES);
        TIMER.allowCoreThreadTimeOut(true);
    }

    private Background() {}

    static long now() {
        return (System.nanoTime() - ORIGIN) / 1_000_000;
    }

    /** The task must not block, nor run code of the application: the same thread tells of losses. */
    static Future<?> at(long time, Runnable task) {
        return time >= NEVER ? new CompletableFuture<Void>() : TIMER.schedule(task, time - now(), TimeUnit.MILLISECONDS);
    }

    /** From a half to one and a half of `mean`, so that clients do not come back together. */
    static long around(long mean) {
        return mean / 2 + ThreadLocalRandom.current().nextLong(mean + 1);
    }

    private static Thread daemon(Runnable task, String name) {
        var thread = new Thread(null, task, name, 0, false);
        thread.setDaemon(true);
        return thread;
    }
}
