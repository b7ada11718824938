package raftlock;

/**
 * The interrupts that guards have sent to one thread. A thread has one flag: an inner guard must not clear that of an outer one.
 * Only the guards of that thread share the monitor.
 */
final class Interrupts {
    private static final ThreadLocal<Interrupts> OF_THREAD = ThreadLocal.withInitial(Interrupts::new);

    private final Thread thread = Thread.currentThread();
    private int raised;
    private boolean wasSetByOthers;

    static Interrupts ofThisThread() {
        return OF_THREAD.get();
    }

    synchronized void raise() {
        if (raised++ == 0) wasSetByOthers = thread.isInterrupted();
        thread.interrupt();
    }

    /** Only a thread itself can clear its flag. */
    synchronized void withdraw() {
        raised--;
        if (thread != Thread.currentThread()) return;
        if (raised > 0 || wasSetByOthers) thread.interrupt();
        else Thread.interrupted();
    }
}
