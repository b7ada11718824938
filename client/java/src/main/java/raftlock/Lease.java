package raftlock;

import java.util.HashMap;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentSkipListSet;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.regex.Pattern;

/**
 * One request for one name, and the lease after its grant. A lease that has ended never lives again.
 * Renewals and extensions can overtake each other, so the response with the newest lease version sets the deadline.
 * Futures are completed and cancelled outside of the monitor, because they lead to other leases.
 *
 * <p>The monitor guards the renewals. Reading the state and reporting the end take no lock, and callers offload the rest.
 */
final class Lease {
    private static final Pattern REVOKED = Pattern.compile("revoked by (.*?)(?:: (.*))?; your hold ends");
    /** Renewals begin together, in so many steps for each TTL: to wake a thread costs more than to send one. */
    private static final long STEPS = 100;
    private static final long HURRY_MIN = 100;

    final String name;
    /** What names this request in Lock and Unlock. */
    final Map<String, Object> key;
    final LeaseTerms terms;
    /** Completes when the lease has ended, unless it was stopped before. */
    final CompletableFuture<Void> lost = new CompletableFuture<>();
    final CompletableFuture<Guard.Revocation> revoked = new CompletableFuture<>();
    /** 0 before the grant. */
    volatile long token;

    private final RaftLock client;
    /** The foreign clusters that got an Unlock for this request. */
    private final Set<String> undone = new ConcurrentSkipListSet<>();
    private final Deadline end = new Deadline(this::expire);
    private final AtomicBoolean isRunning = new AtomicBoolean();
    /** The requested TTL, or the longest confirmed extension. */
    private long ttl;
    /** Of the newest lease: its version, when it was requested, and how long the servers granted it, without the lock delay. */
    private long version;
    private long sent;
    private long granted;
    /** How much of that the client counts. Less than the TTL if another program has renewed with less. */
    private volatile long length;
    private volatile boolean renews;
    /** Whether the request was given up, or its lease has ended. */
    private volatile boolean isOver;
    /** Why the servers will not renew the lease. Once it is set, `end` never rises. */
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
        key = Map.of("resourceId", name, "clientId", client.owner, "requestId", UUID.randomUUID().toString());
    }

    /** Counts the lease from `asked`, and renews it from now on. `remaining` is as the servers see it, with the lock delay. */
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
        if (!hasExpired()) return null;
        if (refusal != null) return refusal;
        if (!terms.renews()) return Loss.of(name, LossCause.EXPIRED, "the lease expired, and auto-renewal is off");
        return Loss.of(name, LossCause.EXPIRED, "the lease was not renewed in time (" + client.cluster.report() + ")");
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
        offloadAndWait(() -> {
            synchronized (this) {
                if (!isLive()) return;
                if (refusal == null) refusal = Loss.of(name, cause, why);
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
        if (!isRunning.getAndSet(false)) return;
        client.cluster.held.decrementAndGet();
        Background.release();
        stopRenewing();
    }

    /** What names this grant in Renew and Annotate. */
    Map<String, ?> grant() {
        return Map.of("resourceId", name, "clientId", client.owner, "fencingToken", Long.toUnsignedString(token));
    }

    /** Takes the response to an extension. False if the servers did not grant as much as `wanted`. */
    boolean extended(Call.Answer answer, LeaseTerms wanted) {
        boolean isGranted = answer.json().is("success") && answer.json().number("remainingMs") >= wanted.onServer();
        offloadAndWait(() -> take(answer, isGranted ? wanted.ttl() : 0));
        return isGranted;
    }

    Call renewCall() {
        // Without a TTL: it would be refused if the limit ttl_ms_max was lowered since the grant.
        return new LeaseCall("Renew", grant()) {
            @Override
            String authToken(Credentials credentials) {
                return credentials.cachedToken();
            }

            @Override
            boolean isFinal(Failure failure) {
                return false;
            }
        };
    }

    /** Frees the lock, or keeps it closed for `keep`. Before the grant it gives up the request. */
    CompletableFuture<Call.Answer> unlock(long keep, long deadline) {
        stop();
        var fields = new HashMap<>(key);
        if (token != 0) fields.put("fencingToken", Long.toUnsignedString(token));
        if (keep != 0) fields.put("keepMs", keep);
        return client.finishBeforeClose(new LeaseCall("Unlock", fields).start(deadline));
    }

    /** Takes a grant. False if the client has changed to a cluster to which an Unlock is on its way: that would end it. */
    boolean accept(Call.Answer grant) {
        token = grant.json().number("fencingToken");
        return !undone.contains(grant.clusterId());
    }

    void undoAt(Server foreign, String clusterId) {
        undone.add(clusterId); // Before the token is read, and `accept` does the reverse. So at least one of them sees the other.
        if (token != 0) return; // Another attempt was granted, perhaps by that very cluster.
        client.finishBeforeClose(new Call(client.cluster, "Unlock", key).startAt(foreign));
    }

    /** Releases a grant that nobody will use. While the request is in use, a late grant is a duplicate of the one that counts. */
    void undoLateGrant(Server server, long lateToken) {
        if (!isOver || lateToken == token) return;
        var fields = new HashMap<>(key);
        fields.put("fencingToken", Long.toUnsignedString(lateToken));
        client.finishBeforeClose(new LeaseCall("Unlock", fields).startAt(server));
    }

    private static void offloadAndWait(Runnable task) {
        CompletableFuture.runAsync(task, Background::offload).join();
    }

    private synchronized void scheduleRenewal() {
        if (renewalTimer != null) renewalTimer.cancel(false);
        long due = sent + length / 3;
        if (renews) renewalTimer = Background.at(due - due % Math.max(1, length / STEPS), this::renew);
    }

    private void cancelRenewal() {
        Future<?> pending;
        synchronized (this) {
            if (!isRunning.get()) end.cancelTimer();
            if (renewalTimer != null) renewalTimer.cancel(false);
            pending = renewal;
        }
        if (pending != null) pending.cancel(false);
    }

    private void expire() {
        if (!isRunning.get() || !hasExpired()) return;
        lost.complete(null); // First, because it interrupts the holder.
        stop();
    }

    private void renew() {
        var call = renewCall();
        synchronized (this) {
            if (!isLive() || !renews || refusal != null || renewal != null) return;
            renewal = call.result;
        }
        call.start(Background.NEVER).thenAccept(answer -> { // `stopRenewing` ends it.
            synchronized (this) {
                renewal = null;
            }
            take(answer, 0);
        });
    }

    /** Takes the response to any Renew call. `confirmedTtl` is 0 unless the response confirms an extension. */
    private void take(Call.Answer answer, long confirmedTtl) {
        var json = answer.json();
        long remaining = json.number("remainingMs");
        synchronized (this) {
            if (!isLive()) return;
            if (json.is("success")) {
                if (refusal == null) renewed(answer, confirmedTtl);
                return;
            }
            var cause = remaining > 0 || !json.text("revokedBy").isEmpty() ? LossCause.REVOKED : LossCause.NOT_HOLDER;
            if (refusal == null) refusal = Loss.of(name, cause, json.text("message"));
            end.moveTo(Math.min(end(), answer.sent() + safe(withoutDelay(remaining))));
        }
        if (remaining > 0) revoked.complete(revocation(json));
    }

    /** An overtaken extension still raises the TTL: the newer lease has it too. */
    private void renewed(Call.Answer answer, long confirmedTtl) {
        ttl = Math.max(ttl, confirmedTtl);
        long answered = answer.json().number("leaseVersion");
        // Before state machine version 3 there are no versions.
        if (answered == 0 ? answer.sent() >= sent : answered >= version) {
            version = answered;
            sent = answer.sent();
            granted = withoutDelay(answer.json().number("remainingMs"));
        }
        length = Math.min(ttl, granted);
        end.moveTo(sent + safe(length));
        scheduleRenewal();
    }

    private long withoutDelay(long remaining) {
        return Math.max(0, remaining - terms.delay());
    }

    /** Older servers say it only in words. */
    private static Guard.Revocation revocation(Json answer) {
        var words = REVOKED.matcher(answer.text("message"));
        return answer.text("revokedBy").isEmpty() && words.find()
            ? new Guard.Revocation(words.group(1), Objects.toString(words.group(2), ""))
            : new Guard.Revocation(answer.text("revokedBy"), answer.text("revokedReason"));
    }

    /** A tenth less: a time service may slow this machine's clock down by 8 %. */
    private static long safe(long time) {
        return time - time / 10;
    }

    /** Leaves a frozen server early enough to ask the others within the lease. */
    private class LeaseCall extends Call {
        private final boolean isRenewal;

        LeaseCall(String method, Map<String, ?> fields) {
            super(client.cluster, method, fields);
            isRenewal = method.equals("Renew");
        }

        @Override
        Batcher batcher(Server server, Map<String, ?> request) {
            return isRenewal ? server.batchedRenewals : server.batchedUnlocks;
        }

        @Override
        Pool pool(Server server) {
            return server.leases;
        }

        @Override
        long limit(Map<String, ?> request) {
            return hurried(Math.min(ATTEMPT_LIMIT, length / 6));
        }

        @Override
        long pauseMax() {
            return hurried(Math.min(super.pauseMax(), length / 30));
        }

        /** Retries come faster as the lease runs out, so that it survives an outage that ends just in time. */
        private long hurried(long time) {
            return end() == 0 ? time : Math.min(time, Math.max(HURRY_MIN, (end() - Background.now()) / 4));
        }
    }
}
