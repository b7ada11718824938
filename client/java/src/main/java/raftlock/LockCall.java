package raftlock;

import java.util.HashMap;
import java.util.Map;

/** One part of a wait. Without parts, a long wait looks like a frozen server. */
final class LockCall extends Call {
    /** How long a server that refused answerMs is asked without it. It may be updated meanwhile. */
    static final long REFUSAL_MEMORY = 60_000;

    private static final long PART = 3_000;
    /** The longest wait that servers take. */
    private static final long WAIT_MAX = 600_000;

    private final Lease lease;
    private final Map<String, Object> terms;
    private final long waitEnd;

    /** `waitEnd` is 0 for a call that only tries. */
    LockCall(Cluster cluster, Lease lease, Map<String, Object> terms, long waitEnd) {
        super(cluster, "Lock", lease.key);
        this.lease = lease;
        this.terms = terms;
        this.waitEnd = waitEnd;
    }

    @Override
    Map<String, ?> fields(Cluster.Server server) {
        var fields = new HashMap<>(terms);
        fields.putAll(lease.key);
        if (waitEnd == 0) return fields;
        // Never 0: that would leave the place of an earlier part in the queue.
        fields.put("waitMs", Math.max(1, Math.min(waitEnd - Background.now(), WAIT_MAX)));
        if (Background.now() >= server.refusesPartsUntil) fields.put("answerMs", PART);
        return fields;
    }

    @Override
    Pool pool(Cluster.Server server) {
        return waitEnd == 0 ? server.calls : server.waits;
    }

    @Override
    long limit(Map<String, ?> request) {
        long wait = request.get("waitMs") instanceof Long given ? given : 0;
        return ATTEMPT_LIMIT + (needsProbes(request) ? wait : Math.min(wait, PART));
    }

    @Override
    boolean needsProbes(Map<String, ?> request) {
        return waitEnd != 0 && !request.containsKey("answerMs");
    }

    @Override
    void undo(Cluster.Server server) {
        lease.undoAt(server);
    }
}
