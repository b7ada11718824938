package raftlock;

import java.util.HashMap;
import java.util.Map;

/**
 * An `extend` or `annotate` call. Unlike a background renewal, it is never batched, and a rejection
 * fails it. It names the fencing token, so it can neither reacquire an expired lock nor affect a
 * later grant.
 */
final class LeaseUpdate extends Call {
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

    /**
     * Uses the pool reserved for renewals, because only extensions keep a lock without auto-renewal
     * alive.
     */
    @Override
    Pool pool(Server server) {
        return server.leases;
    }

    private static Map<String, ?> merged(Map<String, ?> grant, Map<String, ?> changes) {
        var fields = new HashMap<String, Object>(grant);
        fields.putAll(changes);
        return fields;
    }
}
