package raftlock;

import java.util.HashMap;
import java.util.HashSet;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.regex.Pattern;

/**
 * One request for one name, and the lease after its grant. A lease that has ended never lives again.
 * Futures are completed and cancelled outside of the monitor, because they lead to other leases.
 */
final class Lease {
    private static final Pattern REVOKED = Pattern.compile("revoked by (.*?)(?:: (.*))?; your hold ends");
    /** Renewals begin together, in so many steps for each TTL: to wake a thread costs more than to send one. */
    private static final long STEPS = 100;
    private static final long HURRY_MIN = 100;

    final String name;
    /** What names this request in Lock and Unlock. */
    final Map<String, Object> key;
    /** Says why. Never completes after `stop`. */
    final CompletableFuture<String> lost = new CompletableFuture<>();
    final CompletableFuture<Guard.Revocation> revoked = new CompletableFuture<>();
    /** 0 before the grant. */
    volatile long token;

    private final RaftLock client;
    private final long ttl;
    /** The foreign clusters that got an Unlock for this request. */
    private final Set<String> undone = new HashSet<>();
    /** Of the newest lease. Less than the TTL if another program has renewed with less. */
    private volatile long length;
    private boolean isRunning;
    /** Whether the request was given up, or its lease has ended. */
    private boolean isOver;
    /** 0 before the lease has begun. */
    private volatile long end;
    private String why = "the lease was not renewed in time";
    private Future<?> expiry;
    private Future<?> renewal;

    Lease(RaftLock client, String name, long ttl) {
        this.client = client;
        this.name = name;
        this.ttl = ttl;
        length = ttl;
        key = Map.of("resourceId", name, "clientId", client.owner, "requestId", UUID.randomUUID().toString());
    }

    /** Counts the lease from `sent`, and renews it from now on. */
    synchronized void begin(long sent, long granted) {
        isRunning = true;
        client.cluster.held.incrementAndGet();
        extend(sent, granted);
    }

    /** Why the lease has ended, or null. Reads the clock: the timer may be late. */
    synchronized String loss() {
        return Background.now() < end ? null : "lock " + name + " was lost: " + why;
    }

    long end() {
        return end;
    }

    /** Ends timers and renewals. False if there were none. */
    boolean stop() {
        Future<?> pending;
        synchronized (this) {
            isOver = true;
            if (!isRunning) return false;
            isRunning = false;
            expiry.cancel(false);
            pending = renewal;
        }
        client.cluster.held.decrementAndGet();
        pending.cancel(false);
        return true;
    }

    Call renewCall() {
        // Without a TTL: it would be refused if the limit ttl_ms_max was lowered since the grant.
        var fields = Map.of("resourceId", name, "clientId", client.owner, "fencingToken", Long.toUnsignedString(token));
        return new LeaseCall("Renew", fields) {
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
    synchronized boolean accept(Call.Answer grant) {
        token = grant.json().number("fencingToken");
        return !undone.contains(grant.clusterId());
    }

    void undoAt(Server foreign, String clusterId) {
        synchronized (this) {
            if (token != 0) return; // Another attempt was granted, perhaps by that very cluster.
            undone.add(clusterId);
        }
        client.finishBeforeClose(new Call(client.cluster, "Unlock", key).startAt(foreign));
    }

    /** Releases a grant that nobody will use. While the request is in use, a late grant is a duplicate of the one that counts. */
    void undoLateGrant(Server server, long granted) {
        synchronized (this) {
            if (!isOver || granted == token) return;
        }
        var fields = new HashMap<>(key);
        fields.put("fencingToken", Long.toUnsignedString(granted));
        client.finishBeforeClose(new LeaseCall("Unlock", fields).startAt(server));
    }

    private void extend(long sent, long granted) {
        length = Math.min(ttl, granted);
        endAt(sent + safe(length));
        long due = sent + length / 3;
        renewal = Background.at(due - due % Math.max(1, length / STEPS), this::renew);
    }

    private void endAt(long time) {
        if (expiry != null) expiry.cancel(false);
        end = time;
        expiry = Background.at(time, () -> {
            var loss = loss();
            if (loss != null && stop()) lost.complete(loss);
        });
    }

    private void renew() {
        var call = renewCall();
        synchronized (this) {
            if (!isRunning || loss() != null) return;
            renewal = call.result;
        }
        call.start(Background.NEVER).thenAccept(this::renewed); // `stop` ends it.
    }

    private void renewed(Call.Answer answer) {
        var json = answer.json();
        long remaining = json.number("remainingMs");
        synchronized (this) {
            if (!isRunning || loss() != null) return;
            if (json.is("success")) {
                extend(answer.sent(), remaining);
                return;
            }
            why = json.text("message");
            endAt(Math.min(end, answer.sent() + safe(remaining)));
        }
        if (remaining > 0) revoked.complete(revocation(json));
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
            return end == 0 ? time : Math.min(time, Math.max(HURRY_MIN, (end - Background.now()) / 4));
        }
    }
}
