package raftlock;

import java.io.InterruptedIOException;
import java.lang.ref.WeakReference;
import java.net.SocketTimeoutException;
import java.nio.channels.ClosedByInterruptException;
import java.util.Objects;
import java.util.stream.Stream;

/**
 * Tracks the interrupts that guards have sent to one thread. A thread has only one interrupt flag,
 * so closing an inner guard must not clear an outer guard's interrupt. Only the guards of that
 * thread share the monitor.
 */
final class Interrupts {
    /**
     * Only guards keep the value alive. Otherwise a pool thread that outlives the application would
     * keep its class loader.
     */
    private static final ThreadLocal<WeakReference<Interrupts>> OF_THREAD = new ThreadLocal<>();

    /** A chain of causes can be circular. */
    private static final int CAUSES_MAX = 32;

    /**
     * A group of interrupts that the thread may have seen as one. The flag is restored for as long
     * as any of their guards is open.
     */
    static final class Round {
        private int raised;
        private boolean wasSetByOthers;
    }

    private final Thread thread = Thread.currentThread();
    private Round current = new Round();

    /** Returns the current thread's instance, for a new guard. */
    static Interrupts ofThisThread() {
        var known = OF_THREAD.get();
        var interrupts = known == null ? null : known.get();
        if (interrupts == null) {
            interrupts = new Interrupts();
            OF_THREAD.set(new WeakReference<>(interrupts));
        }
        interrupts.beginRoundIfHandled();
        return interrupts;
    }

    /** Whether an interrupt of the current thread has probably caused this failure. */
    static boolean caused(Throwable failure) {
        return Thread.currentThread().isInterrupted()
                || Stream.iterate(failure, Objects::nonNull, Throwable::getCause)
                        .limit(CAUSES_MAX)
                        .anyMatch(Interrupts::isInterrupt);
    }

    private static boolean isInterrupt(Throwable cause) {
        // A socket timeout is an InterruptedIOException too, although no interrupt causes it.
        boolean isInterruptedIo =
                cause instanceof InterruptedIOException
                        && !(cause instanceof SocketTimeoutException);
        return cause instanceof InterruptedException
                || cause instanceof ClosedByInterruptException
                || isInterruptedIo;
    }

    /** Interrupts the thread. Returns the argument for `withdraw`. */
    synchronized Round raise() {
        if (current.raised++ == 0) {
            current.wasSetByOthers = thread.isInterrupted();
        }
        thread.interrupt();
        return current;
    }

    /**
     * Withdraws one guard's interrupt. The flag changes only if the thread itself calls this,
     * because no other thread can clear it.
     */
    synchronized void withdraw(Round round) {
        round.raised--;
        if (thread != Thread.currentThread()) {
            return;
        }
        if (round.raised > 0 || current.raised > 0 || round.wasSetByOthers) {
            thread.interrupt();
        } else {
            Thread.interrupted();
        }
    }

    /**
     * Starts a new round if the thread has cleared its flag. The guards that set it may never be
     * closed, so they must no longer count.
     */
    private synchronized void beginRoundIfHandled() {
        if (current.raised > 0 && !thread.isInterrupted()) {
            current = new Round();
        }
    }
}
