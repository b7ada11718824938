package raftlock;

import java.util.HashMap;
import java.util.Map;

/**
 * An `extend` or `annotate` call. Unlike a background renewal, it is never batched, and a rejection
 * fails it. It names the fencing token, so it can neither reacquire an expired lock nor affect a
 * later grant.
 */
final class LeaseUpdate extends Call {
    private volatile boolean isAtLeastUnknown;

    private LeaseUpdate(Cluster cluster, String method, Lease lease, Map<String, ?> changes) {
        super(cluster, method, merged(lease.grant(), changes));
    }

    static LeaseUpdate extension(Cluster cluster, Lease lease, LeaseTerms terms) {
        return new LeaseUpdate(cluster, "Renew", lease, Map.of("atLeastMs", terms.onServer()));
    }

    static LeaseUpdate annotation(
            Cluster cluster, Lease lease, Map<String, String> metadata, long sequence) {
        return new LeaseUpdate(
                cluster, "Annotate", lease, Map.of("metadata", metadata, "sequence", sequence));
    }

    static RaftLockException unsupported(String operation) {
        return RaftLockException.invalid(
                operation
                        + " requires state machine version 3 (`rules` in `raftlock status`); the lock is still held. Upgrade the cluster");
    }

    @Override
    Map<String, ?> fields(Server server) {
        var fields = new HashMap<>(super.fields(server));
        if (isAtLeastUnknown) {
            fields.remove("atLeastMs");
        }
        return fields;
    }

    /**
     * Uses the pool reserved for renewals, because only extensions keep a lock without auto-renewal
     * alive.
     */
    @Override
    Pool pool(Server server) {
        return server.leases;
    }

    @Override
    boolean isRetryable(Failure failure) {
        boolean isUnsupported = method.equals("Annotate") && failure.isUnknownMethod();
        return super.isRetryable(failure) && !isUnsupported;
    }

    /**
     * Servers without lease versions reject atLeastMs. The retry is a plain renewal, which may
     * still be long enough.
     */
    @Override
    boolean adapt(Server server, Map<String, ?> request, String refusal) {
        if (!request.containsKey("atLeastMs") || !refusal.contains("unrecognized field name")) {
            return false;
        }
        isAtLeastUnknown = true;
        return true;
    }

    private static Map<String, ?> merged(Map<String, ?> grant, Map<String, ?> changes) {
        var fields = new HashMap<String, Object>(grant);
        fields.putAll(changes);
        return fields;
    }
}
