package raftlock;

import java.util.HashMap;
import java.util.Map;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentSkipListSet;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * The request for one lock name, and its lease once it is granted. A lease that has ended is never
 * revived. Renewals and extensions can overtake each other, so the response with the newest lease
 * version sets the deadline. Futures are completed and canceled outside of the monitor, because
 * their callbacks lock other leases.
 *
 * <p>The monitor guards the renewals. Reading the state and reporting the end take no lock, and
 * callers offload the rest.
 */
final class Lease {
    /**
     * Renewal times are rounded to this many steps per TTL, so that they coincide. Waking a thread
     * costs more than sending a renewal.
     */
    private static final long STEPS = 100;

    private static final long HURRY_MIN = 100;

    /** The shortest TTL that servers accept. */
    private static final long TTL_MIN = 1_000;

    final String name;

    /** The fields that identify this request in Lock and Unlock. */
    final Map<String, Object> key;

    final LeaseTerms terms;

    /** Completes when the lease has ended, unless it was stopped before. */
    final CompletableFuture<Void> lost = new CompletableFuture<>();

    final CompletableFuture<Guard.Revocation> revoked = new CompletableFuture<>();

    /** The fencing token, or 0 before the grant. */
    volatile long token;

    private final RaftLock client;

    /** The IDs of other clusters that were sent an Unlock for this request. */
    private final Set<String> undone = new ConcurrentSkipListSet<>();

    private final Deadline end = new Deadline(this::expire);
    private final AtomicBoolean isRunning = new AtomicBoolean();

    /** The requested TTL, or the longest confirmed extension. */
    private long ttl;

    /**
     * These three fields describe the newest lease: its version, when it was requested, and its
     * length without the lock delay.
     */
    private volatile long version;

    private long sent;
    private long granted;

    /**
     * The lease length that the client uses. Less than the TTL if another client has renewed the
     * lock with a shorter one.
     */
    private volatile long length;

    private volatile boolean renews;

    /** Whether the request was given up, or its lease has ended. */
    private volatile boolean isOver;

    /** Why the servers will not renew the lease. Once this is set, `end` can only move earlier. */
    private volatile Loss refusal;

    private Future<?> renewalTimer;

    /** The renewal in flight, or null. */
    private Future<?> renewal;

    Lease(RaftLock client, String name, LeaseTerms terms) {
        this.client = client;
        this.name = name;
        this.terms = terms;
        ttl = terms.ttl();
        length = ttl;
        renews = terms.renews();
        key = Map.of("resourceId", name, "clientId", client.owner, "requestId", newRequestId());
    }

    /** Includes the clock, because copies of one process snapshot may draw the same numbers. */
    private static String newRequestId() {
        var random = UUID.randomUUID();
        long low = random.getLeastSignificantBits() ^ System.nanoTime();
        return new UUID(random.getMostSignificantBits(), low).toString();
    }

    /** Records the lease version of a renewal that the acquisition has made. */
    void noteVersion(Call.Answer renewal) {
        version = Math.max(version, renewal.json().number("leaseVersion"));
    }

    /**
     * Counts the lease from `asked`, and renews it from now on. `remaining` is as the servers see
     * it, with the lock delay.
     */
    void begin(long asked, long remaining) {
        sent = asked;
        granted = withoutDelay(remaining);
        length = Math.min(ttl, granted);
        client.cluster.held.incrementAndGet();
        Background.retain();
        isRunning.set(true);
        end.start(sent + safe(length));
        Background.offload(this::scheduleRenewal);
    }

    boolean hasExpired() {
        return end.hasPassed();
    }

    boolean isLive() {
        return isRunning.get() && !hasExpired();
    }

    boolean isOver() {
        return isOver;
    }

    /** Why the lease has ended, or null. */
    Loss loss() {
        if (!hasExpired()) {
            return null;
        }
        if (refusal != null) {
            return refusal;
        }
        if (!terms.renews()) {
            return Loss.of(name, LossCause.EXPIRED, "the lease expired, and auto-renewal is off");
        }
        return Loss.of(
                name,
                LossCause.EXPIRED,
                "the lease was not renewed in time (" + client.cluster.report() + ")");
    }

    /** Why the lease cannot be renewed, or null. A revoked lease lasts until its end. */
    Loss refusal() {
        return refusal;
    }

    long end() {
        return end.time();
    }

    /** Ends the lease now. */
    void lose(LossCause cause, String why) {
        offloadAndWait(
                () -> {
                    synchronized (this) {
                        if (!isLive()) {
                            return;
                        }
                        if (refusal == null) {
                            refusal = Loss.of(name, cause, why);
                        }
                        end.passNow();
                    }
                    expire();
                });
    }

    /** Lets the lease run out. Until then it can still be released. */
    void stopRenewing() {
        renews = false;
        Background.offload(this::cancelRenewal);
    }

    /** Ends timers and renewals. */
    void stop() {
        isOver = true;
        if (!isRunning.getAndSet(false)) {
            return;
        }
        client.cluster.held.decrementAndGet();
        Background.release();
        stopRenewing();
    }

    /** The fields that identify this grant in Renew and Annotate. */
    Map<String, ?> grant() {
        return Map.of(
                "resourceId",
                name,
                "clientId",
                client.owner,
                "fencingToken",
                Long.toUnsignedString(token));
    }

    /**
     * Applies the response to an extension. Returns false if the servers granted less than
     * `wanted`.
     */
    boolean extended(Call.Answer answer, LeaseTerms wanted) {
        boolean isGranted =
                answer.json().is("success")
                        && answer.json().number("remainingMs") >= wanted.onServer();
        offloadAndWait(() -> take(answer, isGranted ? wanted.ttl() : 0));
        return isGranted;
    }

    Call renewCall() {
        // The request has no TTL, which would be rejected if the ttl_ms_max limit has been lowered
        // since the grant.
        return new LeaseCall("Renew", grant()) {
            @Override
            String authToken(Credentials credentials) {
                return credentials.cachedToken();
            }

            @Override
            boolean isRetryable(Failure failure) {
                return true;
            }
        };
    }

    /**
     * Releases the lock, or marks it done if `keep` is not 0. Before the grant, cancels the
     * request.
     */
    CompletableFuture<Call.Answer> unlock(long keep, long deadline) {
        stop();
        var fields = new HashMap<>(key);
        if (token != 0) {
            fields.put("fencingToken", Long.toUnsignedString(token));
        }
        if (keep != 0) {
            fields.put("keepMs", keep);
        }
        return client.finishBeforeClose(new LeaseCall("Unlock", fields).start(deadline));
    }

    /**
     * Makes the lease expire after its lock delay. The fencing token and the lease version keep a
     * late request from shortening another lease. If the call fails, or the lease has no version to
     * send, the lease runs for its full length.
     */
    void shortenToDelay() {
        stop();
        if (version == 0) {
            return;
        }
        long wanted = Math.max(terms.delay(), TTL_MIN);
        long deadline = Background.now() + Call.CALL_TIMEOUT;
        // An in-flight renewal can make the lease version stale. The response then contains the
        // current version.
        client.finishBeforeClose(
                shorten(wanted, version, deadline)
                        .thenCompose(
                                json -> {
                                    boolean isOutdated =
                                            json.is("success")
                                                    && json.number("remainingMs") > wanted;
                                    return isOutdated
                                            ? shorten(wanted, json.number("leaseVersion"), deadline)
                                            : CompletableFuture.completedFuture(json);
                                }));
    }

    private CompletableFuture<Json> shorten(long wanted, long leaseVersion, long deadline) {
        var fields = new HashMap<String, Object>(grant());
        fields.putAll(Map.of("ttlMs", wanted, "leaseVersion", Long.toUnsignedString(leaseVersion)));
        return new LeaseCall("Renew", fields).start(deadline).thenApply(Call.Answer::json);
    }

    /**
     * Records a grant. Returns false if it comes from a cluster to which `undoAt` has sent an
     * Unlock, which would release it.
     */
    boolean accept(Call.Answer grant) {
        token = grant.json().number("fencingToken");
        version = grant.json().number("leaseVersion");
        return !undone.contains(grant.clusterId());
    }

    void undoAt(Server foreign, String clusterId) {
        // This writes `undone` and then reads `token`, and `accept` does the reverse, so at least
        // one of them sees the other's write.
        undone.add(clusterId);
        if (token != 0) {
            return; // Another attempt was granted, perhaps by that very cluster.
        }
        client.finishBeforeClose(new Call(client.cluster, "Unlock", key).startAt(foreign));
    }

    /**
     * Releases a grant that arrived too late to be used. While the request is still active, a late
     * grant is only a duplicate.
     */
    void undoLateGrant(Server server, long lateToken) {
        if (!isOver || lateToken == token) {
            return;
        }
        var fields = new HashMap<>(key);
        fields.put("fencingToken", Long.toUnsignedString(lateToken));
        client.finishBeforeClose(new LeaseCall("Unlock", fields).startAt(server));
    }

    private static void offloadAndWait(Runnable task) {
        CompletableFuture.runAsync(task, Background::offload).join();
    }

    private synchronized void scheduleRenewal() {
        if (renewalTimer != null) {
            renewalTimer.cancel(false);
        }
        long due = sent + length / 3;
        if (renews) {
            renewalTimer = Background.at(due - due % Math.max(1, length / STEPS), this::renew);
        }
    }

    private void cancelRenewal() {
        Future<?> pending;
        synchronized (this) {
            if (!isRunning.get()) {
                end.cancelTimer();
            }
            if (renewalTimer != null) {
                renewalTimer.cancel(false);
            }
            pending = renewal;
        }
        if (pending != null) {
            pending.cancel(false);
        }
    }

    private void expire() {
        if (!isRunning.get() || !hasExpired()) {
            return;
        }
        lost.complete(null); // This comes first, because it interrupts the holder.
        stop();
    }

    private void renew() {
        var call = renewCall();
        synchronized (this) {
            if (!isLive() || !renews || refusal != null || renewal != null) {
                return;
            }
            renewal = call.result;
        }
        // `stopRenewing` cancels the call.
        call.start(Background.NEVER)
                .thenAccept(
                        answer -> {
                            synchronized (this) {
                                renewal = null;
                            }
                            take(answer, 0);
                        });
    }

    /**
     * Applies the response to any Renew call. `confirmedTtl` is 0 unless the response confirms an
     * extension.
     */
    private void take(Call.Answer answer, long confirmedTtl) {
        var json = answer.json();
        long remaining = json.number("remainingMs");
        synchronized (this) {
            if (!isLive()) {
                return;
            }
            if (json.is("success")) {
                if (refusal == null) {
                    renewed(answer, confirmedTtl);
                }
                return;
            }
            var cause =
                    remaining > 0 || !json.text("revokedBy").isEmpty()
                            ? LossCause.REVOKED
                            : LossCause.NOT_HOLDER;
            if (refusal == null) {
                refusal = Loss.of(name, cause, json.text("message"));
            }
            end.moveTo(Math.min(end(), answer.sent() + safe(withoutDelay(remaining))));
        }
        if (remaining > 0) {
            revoked.complete(
                    new Guard.Revocation(json.text("revokedBy"), json.text("revokedReason")));
        }
    }

    /**
     * Applies a successful renewal. An extension raises the TTL even if a newer response overtook
     * it, because that lease includes it.
     */
    private void renewed(Call.Answer answer, long confirmedTtl) {
        ttl = Math.max(ttl, confirmedTtl);
        long answered = answer.json().number("leaseVersion");
        // A response without a lease version can be ordered only by when its request was sent.
        if (answered == 0 ? answer.sent() >= sent : answered >= version) {
            version = answered;
            sent = answer.sent();
            granted = withoutDelay(answer.json().number("remainingMs"));
        }
        length = Math.min(ttl, granted);
        end.moveTo(sent + safe(length));
        scheduleRenewal();
    }

    long withoutDelay(long remaining) {
        return Math.max(0, remaining - terms.delay());
    }

    /**
     * The part of a lease that a holder may rely on. It is 10% shorter, because NTP slewing can
     * slow this machine's clock by 8%.
     */
    private static long safe(long time) {
        return time - time / 10;
    }

    /**
     * A Renew or Unlock call. Its timeouts are short enough to give up on a frozen server and try
     * the others within the lease.
     */
    private class LeaseCall extends Call {
        private final boolean isRenewal;

        LeaseCall(String method, Map<String, ?> fields) {
            super(client.cluster, method, fields);
            isRenewal = method.equals("Renew");
        }

        @Override
        Batcher batcher(Server server) {
            return isRenewal ? server.batchedRenewals : server.batchedUnlocks;
        }

        @Override
        Pool pool(Server server) {
            return server.leases;
        }

        @Override
        long attemptTimeout(Map<String, ?> request) {
            return hurried(Math.min(ATTEMPT_TIMEOUT, length / 6));
        }

        @Override
        long pauseMax() {
            return hurried(Math.min(super.pauseMax(), length / 30));
        }

        /**
         * Retries come faster as the lease runs out, so that it survives an outage that ends just
         * in time.
         */
        private long hurried(long time) {
            return end() == 0
                    ? time
                    : Math.min(time, Math.max(HURRY_MIN, (end() - Background.now()) / 4));
        }
    }
}
