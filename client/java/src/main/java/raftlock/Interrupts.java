package raftlock;

import java.lang.ref.WeakReference;

/**
 * The interrupts that guards have sent to one thread. A thread has one flag: an inner guard must not clear that of an outer one.
 * Only the guards of that thread share the monitor.
 */
final class Interrupts {
    /** Only guards keep the value alive. Otherwise a pool thread that outlives the application would keep its class loader. */
    private static final ThreadLocal<WeakReference<Interrupts>> OF_THREAD = new ThreadLocal<>();

    /** Interrupts that the thread may not have told apart. The flag is set again for as long as one of their guards is open. */
    static final class Round {
        private int raised;
        private boolean wasSetByOthers;
    }

    private final Thread thread = Thread.currentThread();
    private Round current = new Round();

    /** For a new guard of this thread. */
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

    /** Returns the argument for `withdraw`. */
    synchronized Round raise() {
        if (current.raised++ == 0) current.wasSetByOthers = thread.isInterrupted();
        thread.interrupt();
        return current;
    }

    /** Only a thread itself can clear its flag. */
    synchronized void withdraw(Round round) {
        round.raised--;
        if (thread != Thread.currentThread()) return;
        if (round.raised > 0 || current.raised > 0 || round.wasSetByOthers) thread.interrupt();
        else Thread.interrupted();
    }

    /** The thread has cleared its flag and moved on. The guards that set the flag may never be closed, so they must not count later. */
    private synchronized void beginRoundIfHandled() {
        if (current.raised > 0 && !thread.isInterrupted()) current = new Round();
    }
}
