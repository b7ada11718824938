package raftlock;

import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.function.Consumer;
import raftlock.RaftLockException.Kind;

/**
 * A held lock, whose lease is renewed in the background until {@link #close()}. If renewals fail, the thread that acquired the lock is
 * interrupted before another client can acquire it. No interrupt is sent once {@code close} has been called. Guards are thread-safe.
 */
public final class Guard implements AutoCloseable {
    /**
     * Describes the revocation of a lock.
     *
     * @param by who revoked the lock
     * @param reason the reason given, which may be empty
     */
    public record Revocation(String by, String reason) {}

    /** Whether `close` waits for the response to Unlock. */
    enum Release { AWAITED, BACKGROUND }

    private final RaftLock client;
    private final List<Lease> leases;
    /** Null if nobody is to be interrupted. */
    private final Interrupts interrupts;
    private final Release release;
    private final Thread holder = Thread.currentThread();
    private final CompletableFuture<String> lost = new CompletableFuture<>();
    private final CompletableFuture<Revocation> revoked = new CompletableFuture<>();
    private final CompletableFuture<Void> released = new CompletableFuture<>();
    private final Runnable atClientClose = this::clientCloses;
    /** Not the guard itself, which the application can lock. */
    private final Object mutex = new Object();
    private volatile boolean isEnded;
    private boolean hasInterrupted;

    private Guard(RaftLock client, List<Lease> leases, Interrupts interrupts, Release release) {
        this.client = client;
        this.leases = leases;
        this.interrupts = interrupts;
        this.release = release;
    }

    static Guard open(RaftLock client, List<Lease> leases, Interrupts interrupts, Release release) {
        var guard = new Guard(client, leases, interrupts, release);
        client.tellAtClose(guard.atClientClose);
        for (var lease : leases) {
            lease.revoked.thenAccept(guard.revoked::complete);
            lease.lost.thenAccept(why -> {
                if (!guard.isEnded) guard.lose(why);
            });
        }
        return guard;
    }

    /** {@return the fencing token, which is greater than that of every earlier grant} Pass it to the resource that the lock protects. */
    public long token() {
        return leases.get(leases.size() - 1).token;
    }

    /** {@return whether {@link #check()} would succeed} */
    public boolean isHeld() {
        synchronized (mutex) {
            return !isEnded && loss() == null && !client.isClosed();
        }
    }

    /**
     * Verifies that it is safe to continue working. Compares the lease with the local clock and makes no network call.
     *
     * @throws LockLostException if the lock was lost or released
     * @throws RaftLockException of kind {@code CLOSED} if the client was closed
     */
    public void check() {
        synchronized (mutex) {
            var loss = isEnded ? lost.getNow("the lock was released") : loss();
            if (loss != null) throw new LockLostException(loss, null);
        }
        client.checkOpen();
    }

    /**
     * Registers a listener for the loss of the lock. If the lock is already lost, the listener still runs. Use this to cancel work that
     * does not respond to interrupts.
     *
     * @param listener called at most once, on another thread; not called when the lock is released or the client is closed
     */
    public void onLost(Consumer<LockLostException> listener) {
        lost.thenAccept(why -> Background.THREADS.execute(() -> listener.accept(new LockLostException(why, null))));
    }

    /**
     * Registers a listener for the revocation of the lock. If the lock is already revoked, the listener still runs. A revoked lock stays
     * held until its current lease expires.
     *
     * @param listener called at most once, on another thread
     */
    public void onRevoked(Consumer<Revocation> listener) {
        revoked.thenAccept(revocation -> Background.THREADS.execute(() -> listener.accept(revocation)));
    }

    /**
     * Releases the lock, even if the thread is interrupted, and clears any interrupt that this guard sent. Blocks for up to 5 seconds. If
     * no server responds, the lock becomes free when its lease expires. If the lock is already lost, makes no network call. Subsequent
     * calls have no effect. With {@link LockRequest#releaseInBackground()}, does not wait for the response.
     *
     * @throws LockLostException if the lock was lost before this call
     */
    @Override
    public void close() {
        close(null);
    }

    /** `failure` is what the work has thrown, or null. */
    void close(Throwable failure) {
        if (end(failure) && !release()) throw new LockLostException("the lock was lost before it was released", failure);
    }

    boolean wasLost() {
        return lost.isDone();
    }

    /** As close, but what the servers say does not count. */
    void resign() {
        if (end(null)) release();
    }

    /** Keeps the lock closed, because its work is done. */
    void finish(long keep) {
        if (!end(null)) throw mayRunAgain("the task released the lock early");
        var lease = leases.get(0);
        try {
            var answer = lease.unlock(keep, lease.end()).join().json();
            if (!answer.is("success")) throw mayRunAgain(answer.text("message"));
        } catch (CompletionException failed) {
            if (lease.loss() == null) release();
            throw mayRunAgain(failed.getCause().getMessage());
        } finally {
            released.complete(null);
        }
    }

    private static RaftLockException mayRunAgain(String why) {
        return new RaftLockException(Kind.MAY_RUN_AGAIN, "the work completed but may run again: " + why, null);
    }

    /** False if it had ended before. Throws if the lock was lost. */
    private boolean end(Throwable failure) {
        String loss;
        synchronized (mutex) {
            if (isEnded) return false;
            isEnded = true;
            loss = loss();
            if (hasInterrupted) interrupts.withdraw();
        }
        if (loss == null) {
            client.finishBeforeClose(released);
            client.forget(atClientClose);
            return true;
        }
        lose(loss);
        throw new LockLostException(loss, failure);
    }

    /** False if the servers say that it was not held. Of a repeat they say so too. */
    private boolean release() {
        if (release == Release.BACKGROUND) {
            leases.forEach(Lease::stop);
            var pending = leases.stream().map(lease -> client.releases.start(lease.name, () -> unlock(lease)))
                .toArray(CompletableFuture<?>[]::new);
            CompletableFuture.allOf(pending).thenRun(() -> released.complete(null));
            return true;
        }
        var calls = leases.stream().map(Guard::unlock).toList();
        boolean wasHeld = true;
        for (var call : calls) {
            wasHeld &= call.handle((answer, error) -> error != null || answer.isRepeat() || answer.json().is("success")).join();
        }
        released.complete(null);
        return wasHeld;
    }

    private static CompletableFuture<Call.Answer> unlock(Lease lease) {
        return lease.unlock(0, Math.min(lease.end(), Background.now() + Call.PATIENCE));
    }

    private String loss() {
        for (var lease : leases) {
            var loss = lease.loss();
            if (loss != null) return loss;
        }
        return null;
    }

    private void lose(String why) {
        interrupt();
        lost.complete(why);
        leases.forEach(Lease::stop);
        client.forget(atClientClose);
        released.complete(null);
    }

    private void clientCloses() {
        if (holder == Thread.currentThread()) return; // It knows, and would wait for itself.
        client.finishBeforeClose(released);
        interrupt();
    }

    /** Not on the timer's thread: an interrupt closes the channel that the holder uses, and waits for a slow disk then. */
    private void interrupt() {
        if (interrupts == null) return;
        Background.THREADS.execute(() -> {
            synchronized (mutex) {
                if (isEnded || hasInterrupted) return;
                hasInterrupted = true;
                interrupts.raise();
            }
        });
    }
}
