package raftlock;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.AtomicReference;

/**
 * The leases behind one {@link Guard}, with their maximum hold time and their events. It knows
 * nothing about the holder's thread.
 *
 * <ul>
 *   <li>A hold that is lost stays lost, with the same cause.
 *   <li>Reaching the maximum hold time sends nothing to the cluster.
 *   <li>The watchdog calls this class, so only `extend`, `annotate` and `awaitReport` may block or
 *       take a lock.
 * </ul>
 */
final class Hold {
    final List<String> names;
    final Options options;

    /** The leases, in the order in which they were granted. */
    final List<Lease> leases;

    /** When the maximum hold time is reached. */
    final long limit;

    private final RaftLock client;
    private final long began = Background.now();
    private final boolean isLogged = Events.logsRoutine();
    private final AtomicReference<Loss> loss = new AtomicReference<>();
    private final AtomicBoolean isReported = new AtomicBoolean();
    private final CompletableFuture<Void> reported = new CompletableFuture<>();
    private final AtomicLong sequence = new AtomicLong();
    private final Set<Future<?>> updates = ConcurrentHashMap.newKeySet();
    private volatile boolean takesUpdates = true;

    Hold(RaftLock client, List<String> names, Options options, List<Lease> leases) {
        this.client = client;
        this.names = names;
        this.options = options;
        this.leases = leases;
        limit = began + options.maxHold;
    }

    long token() {
        return leases.get(leases.size() - 1).token;
    }

    /**
     * The loss, or null while the lock is held. Reads the clock, because the timers may be late. If
     * both the lease and the maximum hold time ran out during a process pause, the earlier one is
     * the cause.
     */
    Loss loss() {
        if (loss.get() == null) {
            var first = firstToEnd();
            loss.compareAndSet(
                    null,
                    limit <= Math.min(first.end(), Background.now()) ? overLimit() : first.loss());
        }
        return loss.get();
    }

    /** When the hold is lost unless it is renewed. */
    long end() {
        return Math.min(limit, firstToEnd().end());
    }

    /**
     * Whether the holder can still free the lock after this loss. A release would cut a lock delay
     * short.
     */
    boolean isReleasableAfter(Loss lost) {
        return lost.cause() == LossCause.MAX_HOLD
                && options.delay == 0
                && leases.stream().anyMatch(lease -> !lease.hasExpired());
    }

    /** Returns the revocation, if a lease was revoked and so cannot be extended. Otherwise null. */
    Loss extend(LeaseTerms terms) throws InterruptedException {
        for (var lease : leases) {
            var answer = send(LeaseUpdate.extension(client.cluster, lease, terms));
            boolean isExtended = lease.extended(answer, terms);
            var refusal = lease.refusal();
            if (refusal != null) {
                return refusal;
            }
            if (!isExtended) {
                throw grantedTooLittle(lease, terms, answer);
            }
        }
        return null;
    }

    void annotate(Map<String, String> metadata) throws InterruptedException {
        long number = sequence.incrementAndGet();
        for (var lease : leases) {
            var json = send(LeaseUpdate.annotation(client.cluster, lease, metadata, number)).json();
            if (!json.is("success")) {
                lease.lose(LossCause.NOT_HOLDER, json.text("message"));
            }
        }
    }

    /** Fails pending and future `extend` and `annotate` calls. */
    void cancelUpdates() {
        takesUpdates = false;
        updates.forEach(update -> update.cancel(false));
    }

    void reportAcquired(long asked) {
        client.events.routine(
                new LockEvent.Acquired(names, token(), Duration.ofMillis(began - asked)), isLogged);
    }

    void reportReleased() {
        report(
                () ->
                        client.events.routine(
                                new LockEvent.Released(names, token(), holdTime()), isLogged));
    }

    void reportLost(Loss lost) {
        report(
                () ->
                        client.events.lost(
                                new LockEvent.Lost(
                                        names, token(), holdTime(), lost.cause(), lost.message())));
    }

    /** Waits until the release or loss event is queued, which another thread may still be doing. */
    void awaitReport() {
        reported.join();
    }

    /** The loss to report when Unlock finds that the lock was not held. */
    Loss lostBeforeRelease() {
        return new Loss(
                LossCause.NOT_HOLDER,
                "the lock was lost before it was released: " + String.join(", ", names));
    }

    /** A hold reports one release or one loss, whichever comes first. */
    private void report(Runnable enqueue) {
        if (isReported.getAndSet(true)) {
            return;
        }
        try {
            enqueue.run();
        } finally {
            reported.complete(null);
        }
    }

    /** Retries for as long as the current lease lasts. */
    private Call.Answer send(Call call) throws InterruptedException {
        var result = call.result;
        updates.add(result);
        try {
            if (!takesUpdates || loss() != null) {
                result.cancel(false);
            }
            return client.await(call.start(firstToEnd().end()));
        } finally {
            updates.remove(result);
        }
    }

    /** A leader below state machine version 3 reports success, but ignores `atLeastMs`. */
    private static RaftLockException grantedTooLittle(
            Lease lease, LeaseTerms wanted, Call.Answer answer) {
        long granted = lease.withoutDelay(answer.json().number("remainingMs"));
        return RaftLockException.invalid(
                "cannot extend "
                        + lease.name
                        + " to "
                        + Durations.format(wanted.ttl())
                        + ": the cluster granted only "
                        + Durations.format(granted)
                        + "; check that `rules` in `raftlock status` is at least 3");
    }

    private Lease firstToEnd() {
        var first = leases.get(0);
        for (var lease : leases) {
            if (lease.end() < first.end()) {
                first = lease;
            }
        }
        return first;
    }

    private Loss overLimit() {
        var why = "it reached its maximum hold time of " + Durations.format(options.maxHold);
        return Loss.of(String.join(", ", names), LossCause.MAX_HOLD, why);
    }

    private Duration holdTime() {
        return Duration.ofMillis(Background.now() - began);
    }
}
