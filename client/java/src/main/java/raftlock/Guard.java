package raftlock;

import raftlock.RaftLockException.Kind;

import java.time.Duration;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;

/**
 * A held lock, whose lease is renewed in the background until {@link #close()}. If renewals fail,
 * the thread that acquired the lock is interrupted before another client can acquire it. No
 * interrupt is sent once {@code close} has been called. Guards are thread-safe.
 */
public final class Guard implements AutoCloseable {
    /** How long closing a stub waits for an asynchronous guard, which a test may never close. */
    private static final long STUB_RELEASE_WAIT = 1_000;

    /**
     * Describes the revocation of a lock.
     *
     * @param by who revoked the lock
     * @param reason the reason given, which may be empty
     */
    public record Revocation(String by, String reason) {}

    private interface Update {
        void run() throws InterruptedException;
    }

    private final RaftLock client;
    private final Hold hold;

    /** Null if this guard does not interrupt a thread. */
    private final Interrupts interrupts;

    /**
     * The thread that acquired the lock. Null after `acquireAsync`, whose thread returns to the
     * pool.
     */
    private final Thread holder;

    private final CompletableFuture<Loss> lost = new CompletableFuture<>();
    private final CompletableFuture<Revocation> revoked = new CompletableFuture<>();
    private final CompletableFuture<Void> released = new CompletableFuture<>();

    /**
     * Created in advance: the first use of a lambda can take longer than the margin of a short
     * lease.
     */
    private final Runnable interruptTask = this::sendInterrupt;

    /**
     * Set once, by the interrupt or by the end of the guard, whichever is first. Completes with
     * null if no interrupt was sent.
     */
    private final AtomicReference<CompletableFuture<Interrupts.Round>> interruption =
            new AtomicReference<>();

    private final AtomicBoolean isEnded = new AtomicBoolean();
    private volatile long closeListener;
    private volatile boolean isMarkedDone;
    private volatile boolean isLeftToExpire;

    /**
     * Whether `extend` has thrown a loss, which it also does for a revoked lock that is still held.
     */
    private volatile boolean wasRefused;

    /** Whether `isHeld` or `check` has told the application that the client is closed. */
    private volatile boolean hasReportedClose;

    /** Null without a maximum hold time. */
    private volatile Future<?> limitTimer;

    private Guard(RaftLock client, Hold hold) {
        this.client = client;
        this.hold = hold;
        holder = hold.options.isAsync ? null : Thread.currentThread();
        interrupts = hold.options.interrupts ? Interrupts.ofThisThread() : null;
    }

    /** `asked` is when the acquisition began. */
    static Guard open(RaftLock client, Hold hold, long asked) {
        var guard = new Guard(client, hold);
        guard.closeListener = client.tellAtClose(guard::clientCloses);
        hold.reportAcquired(asked);
        if (guard.interrupts != null && hold.options.renews && hold.options.isExclusive()) {
            hold.names.forEach(name -> client.exclusiveGuards.put(name, guard));
        }
        if (hold.limit < Background.NEVER) {
            guard.limitTimer = Background.WATCHDOG.at(hold.limit, guard::noticeLoss);
        }
        for (var lease : hold.leases) {
            lease.revoked.thenAccept(guard.revoked::complete);
            lease.lost.thenRun(guard::noticeLoss);
        }
        return guard;
    }

    /**
     * {@return the fencing token, which is greater than that of every earlier grant} Pass it to the
     * resource that the lock protects.
     */
    public long token() {
        return hold.token();
    }

    /**
     * Returns the fencing token of one of the guard's names, which {@code holds} and {@code revoke}
     * need. For fencing, {@link #token()} covers all names.
     *
     * @param name one of the lock names
     * @return that lock's fencing token
     */
    public long tokenOf(String name) {
        var found = hold.leases.stream().filter(lease -> lease.name.equals(name)).findAny();
        var problem = "tokenOf needs one of " + hold.names + ", got " + name;
        return found.orElseThrow(
                        () -> new RaftLockException(RaftLockException.Kind.INVALID, problem, null))
                .token;
    }

    /** {@return whether {@link #check()} would succeed} */
    public boolean isHeld() {
        return loss() == null && !reportsClose();
    }

    /**
     * Verifies that it is safe to continue working. Compares the lease with the local clock and
     * makes no network call.
     *
     * @throws LockLostException if the lock was lost or released
     * @throws RaftLockException of kind {@code CLOSED} if the client was closed
     */
    public void check() {
        checkNotLost();
        if (reportsClose()) {
            throw RaftLockException.closed();
        }
    }

    /**
     * {@return how long the lock stays held without another renewal, at most until its maximum hold
     * time} Makes no network call. The result is zero once the lock is lost or released.
     */
    public Duration remaining() {
        return Duration.ofMillis(loss() != null ? 0 : Math.max(0, hold.end() - Background.now()));
    }

    /**
     * Extends the lease to at least {@code ttl} from now, and raises its TTL to match. Never
     * shortens the lease, and does not move the maximum hold time. Retries for as long as the
     * current lease lasts. After an exception other than a loss, the lock is still held.
     *
     * @param ttl the new TTL, from 1 second to 24 hours
     * @throws LockLostException if the lock was lost or released, or if it was revoked, in which
     *     case it keeps its current lease
     * @throws RaftLockException of kind {@code INVALID} if the cluster grants less than {@code ttl}
     * @throws InterruptedException if the thread is interrupted for a reason other than the loss of
     *     this lock
     */
    public void extend(Duration ttl) throws InterruptedException {
        var terms = hold.leases.get(0).terms.withTtl(Durations.ttl(ttl));
        update(
                () -> {
                    var refusal = hold.extend(terms);
                    if (refusal == null) {
                        return;
                    }
                    wasRefused = true;
                    throw refusal.toError(null);
                });
    }

    /**
     * Replaces the metadata that other clients see, without renewing the lease. Retries for as long
     * as the current lease lasts. After an exception other than a loss, the lock is still held.
     *
     * @param metadata key-value pairs, up to 4 KiB in total
     * @throws LockLostException if the lock was lost or released
     * @throws InterruptedException if the thread is interrupted for a reason other than the loss of
     *     this lock
     */
    public void annotate(Map<String, String> metadata) throws InterruptedException {
        var copy = Map.copyOf(metadata);
        Sizes.checkMetadata(copy);
        update(() -> hold.annotate(copy));
    }

    /**
     * Marks the lock done instead of releasing it, as {@link LockRequest#once} does after its work.
     * Waits for the confirmation, at most until the lease expires. Afterwards, {@link #close()} has
     * no effect. The lock must be exclusive and have a single name.
     *
     * @param keep the retention period of the done mark, from 1 second to 366 days
     * @throws LockLostException if the lock was lost or released before this call
     * @throws RaftLockException of kind {@code MAY_RUN_AGAIN} if the done mark was not confirmed
     */
    public void finish(Duration keep) {
        hold.options.requireSingleExclusiveLock(hold.names.size(), "finish");
        long kept = Durations.keep(keep);
        if (isEnded.get() && !isMarkedDone) {
            checkNotLost();
        }
        finish(kept);
    }

    /**
     * Registers a listener for the loss of the lock. If the lock is already lost, the listener
     * still runs. Use this to cancel work that does not respond to interrupts.
     *
     * @param listener called at most once, on another thread; not called when the lock is released
     *     or the client is closed
     */
    public void onLost(Consumer<LockLostException> listener) {
        lost.thenAccept(
                loss -> Background.LISTENERS.execute(() -> listener.accept(loss.toError(null))));
    }

    /**
     * Registers a listener for the revocation of the lock. If the lock is already revoked, the
     * listener still runs. A revoked lock stays held until its current lease expires.
     *
     * @param listener called at most once, on another thread
     */
    public void onRevoked(Consumer<Revocation> listener) {
        revoked.thenAccept(
                revocation -> Background.THREADS.execute(() -> listener.accept(revocation)));
    }

    /**
     * Releases the lock, even if the thread is interrupted, and clears any interrupt that this
     * guard sent. Blocks for up to 5 seconds. If no server responds, the lock becomes free when its
     * lease expires. If the lock is already lost, makes no network call, except after the
     * {@linkplain LockRequest#maxHold maximum hold time}. Subsequent calls have no effect. With
     * {@link LockRequest#releaseInBackground()}, does not wait for the response.
     *
     * @throws LockLostException if the lock was lost before this call
     */
    @Override
    public void close() {
        close(null);
    }

    @Override
    public String toString() {
        var state =
                lost.isDone() || !isEnded.get() && hold.loss() != null
                        ? "lost"
                        : isEnded.get() ? "released" : "held";
        return "Guard[names=" + hold.names + ", token=" + token() + ", " + state + "]";
    }

    /** `failure` is what the work has thrown, or null. */
    void close(Throwable failure) {
        if (end(failure) && !release()) {
            throw hold.lostBeforeRelease().toError(failure);
        }
    }

    /**
     * Like `close`, after the work has thrown. If the work was interrupted, the lock expires after
     * its lock delay, because the work's requests may still be in flight.
     */
    void closeUnlessCanceled(Throwable failure) {
        if (hold.options.delay == 0 || !client.isClosed() && !Interrupts.caused(failure)) {
            close(failure);
        } else if (end(failure)) {
            hold.reportReleased();
            hold.leases.forEach(Lease::shortenToDelay);
            abandon();
        }
    }

    /** Like `close`, but sends no release, because the work may still be running. */
    void letExpire(Throwable failure) {
        isLeftToExpire = true;
        if (end(failure)) {
            hold.reportReleased();
            abandon();
        }
    }

    boolean wasLost() {
        return lost.isDone() || wasRefused;
    }

    boolean belongsToThisThread() {
        return holder == Thread.currentThread();
    }

    boolean isHeldByThisThread() {
        return belongsToThisThread() && loss() == null;
    }

    /** Like `close`, but does not throw if the servers report that the lock was not held. */
    void resign() {
        if (end(null)) {
            release();
        }
    }

    /**
     * Called after the work of `once` or `every` has returned. Work that was told to stop may have
     * stopped early, so it is not marked done.
     */
    void finishJob(long keep) {
        // The work may have swallowed this guard's interrupt, so the flag alone is not enough.
        boolean wasInterrupted =
                interruption.get() != null || Thread.currentThread().isInterrupted();
        boolean wasToldToStop = wasInterrupted || hasReportedClose;
        if (wasToldToStop && !isEnded.get()) {
            resign();
            var why = client.isClosed() ? "the client was closed" : "its thread was interrupted";
            throw new RaftLockException(
                    Kind.MAY_RUN_AGAIN,
                    "the job may run again, because "
                            + why
                            + " before it returned; if it completes regardless, call guard.finish as its last step");
        }
        finish(keep);
    }

    /** Marks the lock done, unless the work has done that itself. */
    private void finish(long keep) {
        if (isMarkedDone) {
            return;
        }
        if (!end(null)) {
            throw mayRunAgain("the task released the lock early");
        }
        var lease = hold.leases.get(0);
        try {
            var answer = lease.unlock(keep, lease.end()).join().json();
            isMarkedDone = answer.is("success");
            reportRelease(isMarkedDone);
            if (!isMarkedDone) {
                throw mayRunAgain(answer.text("message"));
            }
        } catch (CompletionException failed) {
            if (lease.hasExpired()) {
                hold.reportLost(lease.loss());
            } else {
                release();
            }
            throw mayRunAgain(failed.getCause().getMessage());
        } finally {
            released.complete(null);
        }
    }

    private static RaftLockException mayRunAgain(String why) {
        return new RaftLockException(
                Kind.MAY_RUN_AGAIN, "the work completed but may run again: " + why, null);
    }

    /**
     * The loss, or null while the lock is held. The hold is checked before `isEnded`, so that a
     * later `end` finds the same loss.
     */
    private Loss loss() {
        var loss = hold.loss();
        return isEnded.get() ? lost.getNow(Loss.RELEASED) : loss;
    }

    private boolean reportsClose() {
        if (client.isClosed()) {
            hasReportedClose = true;
        }
        return hasReportedClose;
    }

    private void checkNotLost() {
        var loss = loss();
        if (loss != null) {
            throw loss.toError(null);
        }
    }

    /**
     * Unlike `check`, this does not count as a request to stop: work may well ignore a failed
     * update and complete.
     */
    private void checkUpdatable() {
        checkNotLost();
        client.checkOpen();
    }

    /** A loss takes precedence over the error or interrupt that it caused. */
    private void update(Update update) throws InterruptedException {
        checkUpdatable();
        try {
            update.run();
        } catch (RaftLockException error) {
            checkUpdatable();
            throw error;
        } catch (InterruptedException interrupted) {
            if (hold.loss() == null) {
                throw interrupted;
            }
            Thread.currentThread().interrupt(); // `close` clears it.
        }
        checkUpdatable();
    }

    /** Ends the guard. Returns false if it had already ended, and throws if the lock was lost. */
    private boolean end(Throwable failure) {
        if (isEnded.getAndSet(true)) {
            return false;
        }
        interruption.compareAndSet(null, CompletableFuture.completedFuture(null));
        var loss = hold.loss();
        var sent = interruption.get().join();
        if (sent != null) {
            interrupts.withdraw(sent);
        }
        if (loss != null) {
            signal(loss);
            hold.awaitReport(); // The loss must precede the holder's next event.
        }
        boolean releases = loss == null || !isLeftToExpire && hold.isReleasableAfter(loss);
        if (releases) {
            client.finishBeforeClose(released);
        }
        detach();
        if (loss == null) {
            return true;
        }
        if (releases) {
            release();
        } else {
            abandon();
        }
        throw loss.toError(failure);
    }

    /**
     * Releases the lock. Returns false if the servers report that it was not held, except after a
     * retry, when that is expected.
     */
    private boolean release() {
        if (!hold.options.awaitsRelease) {
            hold.leases.forEach(Lease::stop);
            hold.reportReleased();
            var pending =
                    hold.leases.stream()
                            .map(lease -> client.releases.start(lease.name, () -> unlock(lease)))
                            .toArray(CompletableFuture<?>[]::new);
            CompletableFuture.allOf(pending).thenRun(() -> released.complete(null));
            return true;
        }
        var calls = hold.leases.stream().map(Guard::unlock).toList();
        boolean wasHeld = true;
        for (var call : calls) {
            wasHeld &=
                    call.handle(
                                    (answer, error) ->
                                            error != null
                                                    || answer.isRepeat()
                                                    || answer.json().is("success"))
                            .join();
        }
        reportRelease(wasHeld);
        released.complete(null);
        return wasHeld;
    }

    private void reportRelease(boolean wasHeld) {
        if (wasHeld) {
            hold.reportReleased();
        } else {
            hold.reportLost(hold.lostBeforeRelease());
        }
    }

    private static CompletableFuture<Call.Answer> unlock(Lease lease) {
        return lease.unlock(0, Math.min(lease.end(), Background.now() + Call.CALL_TIMEOUT));
    }

    /**
     * Runs at the maximum hold time and when a lease ends, usually on the watchdog. The interrupt
     * comes first, because describing the loss loads classes. The loss is read before `isEnded`, so
     * that a later `end` finds it too.
     */
    private void noticeLoss() {
        interrupt();
        var loss = hold.loss();
        if (isEnded.get()) {
            return;
        }
        signal(loss);
        if (hold.isReleasableAfter(loss)) {
            return;
        }
        detach();
        abandon();
    }

    /** Notifies the holder without releasing the lock, because the work may still be running. */
    private void signal(Loss loss) {
        hold.leases.forEach(Lease::stopRenewing);
        lost.complete(loss);
        hold.cancelUpdates();
        hold.reportLost(loss);
    }

    private void detach() {
        if (limitTimer != null) {
            limitTimer.cancel(false);
        }
        hold.cancelUpdates();
        if (interrupts != null) {
            hold.names.forEach(name -> client.exclusiveGuards.remove(name, this));
        }
        client.forget(closeListener);
    }

    /** Leaves the leases to expire on the servers. */
    private void abandon() {
        hold.leases.forEach(Lease::stop);
        released.complete(null);
    }

    private void clientCloses() {
        if (belongsToThisThread()) {
            // The holder itself is closing the client, and must not wait for its own release.
            return;
        }

        var awaited = released.copy();
        if (hold.options.isAsync && client.cluster.isStub()) {
            Background.at(Background.now() + STUB_RELEASE_WAIT, () -> awaited.complete(null));
        }
        client.finishBeforeClose(awaited);
        interrupt();
    }

    private void interrupt() {
        if (interrupts != null) {
            Background.INTERRUPTS.execute(interruptTask);
        }
    }

    private void sendInterrupt() {
        var sent = new CompletableFuture<Interrupts.Round>();
        if (!interruption.compareAndSet(null, sent)) {
            return;
        }
        try {
            sent.complete(interrupts.raise());
        } finally {
            sent.complete(null);
        }
    }
}
