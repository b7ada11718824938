package raftlock;

import raftlock.RaftLockException.Kind;

import java.lang.invoke.MethodHandle;
import java.lang.invoke.MethodHandles;
import java.lang.invoke.MethodType;
import java.util.List;
import java.util.concurrent.Future;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * The clock and the threads of all clients. All times in this package are milliseconds on this
 * clock.
 *
 * <p>Nothing here depends on a resource that the application can exhaust:
 *
 * <ul>
 *   <li>Each timer and pool keeps one thread for as long as a client is open or a lease is running.
 *       The threads are daemons.
 *   <li>Scheduling and submitting a task take no lock, and never fail.
 *   <li>A virtual thread never takes a monitor that these threads need: see {@link #offload}.
 * </ul>
 */
final class Background {
    /** A time that is never reached, but is small enough that adding to it does not overflow. */
    static final long NEVER = Long.MAX_VALUE / 4;

    /** How long an idle thread is kept, so that steady traffic does not start new threads. */
    static final long IDLE_MAX = 60_000;

    static final System.Logger LOG = System.getLogger("raftlock");

    /**
     * Runs only lease deadlines. Its tasks take no monitor, so nothing else can delay the signal
     * that a lock is lost.
     */
    static final Timers WATCHDOG = new Timers("raftlock-watchdog");

    /**
     * Only sends interrupts. An interrupt can block, because it closes the holder's NIO channel,
     * which may wait for a slow disk.
     */
    static final Workers INTERRUPTS = new Workers("raftlock-interrupts");

    /** Only for the application's loss listeners. */
    static final Workers LISTENERS = new Workers("raftlock-listeners");

    /** Only for renewals and releases. */
    static final Workers LEASES = new Workers("raftlock-leases");

    /** For everything else that may block. */
    static final Workers THREADS = new Workers("raftlock");

    /**
     * Exceeds every difference between two readings of `System.nanoTime`, in milliseconds, and is
     * far below NEVER. The origin can lie in the future, because a native image initializes this
     * class on the build machine.
     */
    private static final long CLOCK_OFFSET = 1L << 44;

    private static final Timers TIMER = new Timers("raftlock-timer");
    private static final MethodHandle IS_VIRTUAL = findIsVirtual();

    /** The number of open clients and running leases. */
    private static final AtomicInteger USERS = new AtomicInteger();

    private static volatile long lastUse;

    /** Only tests change this. */
    static long origin = System.nanoTime();

    /** Only tests change this. */
    static SuspendTime suspended = SuspendTime.ofThisSystem();

    private Background() {}

    /** Always positive, because other classes use 0 for "long ago" or "not set". */
    static long now() {
        return CLOCK_OFFSET + (System.nanoTime() - origin) / 1_000_000 + suspended.total();
    }

    /**
     * Schedules a task. It must not block or run application code, because the same thread starts
     * all renewals.
     */
    static Future<?> at(long time, Runnable task) {
        return TIMER.at(time, task);
    }

    /**
     * Runs a task that takes the client's monitors: immediately, or on the timer's thread if the
     * caller is the watchdog or a virtual thread. The tasks of one thread run in order.
     *
     * <p>A contended lock wakes only its next waiter. If that is a virtual thread without a
     * carrier, every thread behind it stays parked until the application's scheduler catches up.
     * That is true of {@code java.util.concurrent} locks, and since Java 24 of monitors.
     */
    static void offload(Runnable task) {
        if (WATCHDOG.isCurrentThread() || isVirtualThread()) {
            TIMER.at(now(), task);
        } else {
            task.run();
        }
    }

    /**
     * A random duration from 50% to 150% of `mean`, so that clients do not all retry at the same
     * time.
     */
    static long around(long mean) {
        return mean / 2 + ThreadLocalRandom.current().nextLong(mean + 1);
    }

    /**
     * Starts the reserved threads for a new client, which must call {@link #release} when it is
     * closed.
     */
    static synchronized void reserve() {
        try {
            for (var timers : List.of(WATCHDOG, TIMER)) {
                timers.reserve();
            }
            for (var workers : List.of(INTERRUPTS, LISTENERS, LEASES, THREADS)) {
                workers.reserve();
            }
        } catch (OutOfMemoryError limit) {
            throw new RaftLockException(
                    Kind.OTHER, "cannot start the client's threads: " + limit.getMessage(), limit);
        }
        retain();
    }

    /** Keeps the reserved threads for a lease, which can outlive its client. */
    static void retain() {
        USERS.incrementAndGet();
    }

    static void release() {
        lastUse = now();
        USERS.decrementAndGet();
    }

    /**
     * Called by an idle reserved thread. If the thread is no longer needed, runs `retire` and
     * returns true.
     */
    static boolean retireIfUnused(Runnable retire) {
        if (isUsed()) {
            return false;
        }
        synchronized (Background.class) {
            if (isUsed()) {
                return false;
            }
            retire.run();
            return true;
        }
    }

    /** Throws OutOfMemoryError at the thread limit. */
    static void startThread(String name, Runnable task) {
        var thread = new Thread(null, task, name, 0, false);
        thread.setDaemon(true);
        thread.start();
    }

    /**
     * Stays true for IDLE_MAX after the last lease has ended, because its release may still be in
     * flight.
     */
    private static boolean isUsed() {
        return USERS.get() > 0 || now() - lastUse < IDLE_MAX;
    }

    private static boolean isVirtualThread() {
        try {
            return IS_VIRTUAL != null && (boolean) IS_VIRTUAL.invokeExact(Thread.currentThread());
        } catch (Throwable impossible) {
            throw new AssertionError(impossible);
        }
    }

    /** Null on a JDK without virtual threads. */
    private static MethodHandle findIsVirtual() {
        try {
            return MethodHandles.publicLookup()
                    .findVirtual(Thread.class, "isVirtual", MethodType.methodType(boolean.class));
        } catch (ReflectiveOperationException absent) {
            return null;
        }
    }
}
