package raftlock;

import java.util.HashMap;
import java.util.Map;
import java.util.regex.Pattern;

/** One part of a wait. Without parts, a long wait looks like a frozen server. */
final class LockCall extends Call {
    /** How long a server that refused answerMs is asked without it. It may be updated meanwhile. */
    private static final long REFUSAL_MEMORY = 60_000;
    private static final long PART = 3_000;
    /** The refusal of a wait that is too long. With a limit of 0, nobody can wait. */
    private static final Pattern TOO_LONG = Pattern.compile("wait_ms.* at most ([1-9]\\d{0,5}) ");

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
        fields.put("waitMs", Math.max(1, Math.min(waitEnd - Background.now(), server.waitMax)));
        // The next part must come before the wait ends.
        if (Background.now() >= server.refusesPartsUntil) fields.put("answerMs", Math.min(PART, server.waitMax / 2));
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
    boolean adapt(Cluster.Server server, Map<String, ?> request, String refusal) {
        if (request.containsKey("answerMs") && refusal.contains("answerMs")) {
            server.refusesPartsUntil = Background.now() + REFUSAL_MEMORY;
            return true;
        }
        var words = TOO_LONG.matcher(refusal);
        boolean isLower = words.find() && request.get("waitMs") instanceof Long asked && Long.parseLong(words.group(1)) < asked;
        if (isLower) server.waitMax = Long.parseLong(words.group(1));
        return isLower;
    }

    @Override
    void undo(Cluster.Server server, String clusterId) {
        lease.undoAt(server, clusterId);
    }
}
