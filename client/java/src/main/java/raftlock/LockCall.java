package raftlock;

import java.util.HashMap;
import java.util.Map;

/**
 * A Lock request. A wait is sent as a series of long polls, because one long call would look like a
 * frozen server.
 *
 * <p>Closing the attempt that reached the leader last gives up the queue position, and the client
 * cannot know which one that is. So overdue attempts stay open through all polls, until they get a
 * response or the wait ends.
 */
final class LockCall extends Call {
    /** How long the server may hold one long poll before it responds. */
    private static final long LONG_POLL = 3_000;

    /**
     * How long an overdue attempt stays open if its server never recovers. No server keeps a call
     * open for longer.
     */
    private static final long WAIT_LINGER = 600_000;

    final Lease lease;

    private final Map<String, Object> terms;

    /** Null except for `every`. */
    private final ScheduledRun scheduled;

    private final long waitEnd;
    private volatile boolean isQueued;

    /** `waitEnd` is 0 for a call that does not wait. */
    LockCall(
            Cluster cluster,
            Lease lease,
            Map<String, Object> terms,
            ScheduledRun scheduled,
            long waitEnd) {
        super(cluster, "Lock", lease.key);
        this.lease = lease;
        this.terms = terms;
        this.scheduled = scheduled;
        this.waitEnd = waitEnd;
    }

    @Override
    Map<String, ?> fields(Server server) {
        var fields = new HashMap<>(terms);
        fields.putAll(lease.key);
        fields.put("ttlMs", lease.terms.onServer());
        if (scheduled != null) {
            fields.put("schedule", scheduled.schedule());
        }
        if (waitEnd == 0) {
            return fields;
        }
        // Never send 0, which would leave the waiter from an earlier poll in the queue.
        fields.put("waitMs", Math.max(1, Math.min(waitEnd - Background.now(), server.waitMax)));
        // The next poll must arrive before the wait expires.
        fields.put("answerMs", Math.min(LONG_POLL, server.waitMax / 2));
        return fields;
    }

    @Override
    Pool pool(Server server) {
        return waitEnd == 0 ? server.calls : server.waits;
    }

    @Override
    Batcher batcher(Server server) {
        return waitEnd == 0 ? server.batchedTries : server.batchedWaits;
    }

    @Override
    void unwanted(Server server, Json response) {
        if (response.is("success")) {
            lease.undoLateGrant(server, response.number("fencingToken"));
        }
    }

    @Override
    long attemptTimeout(Map<String, ?> request) {
        long wait = request.get("waitMs") instanceof Long given ? given : 0;
        return ATTEMPT_TIMEOUT + Math.min(wait, LONG_POLL);
    }

    @Override
    long tolerance() {
        return isQueued ? Health.SILENCE_QUEUED : super.tolerance();
    }

    @Override
    long linger() {
        return WAIT_LINGER;
    }

    @Override
    boolean pollsAgain(Json response) {
        isQueued = response.is("queued");
        return isQueued;
    }

    @Override
    boolean settles(Json response) {
        return response.is("success") || response.is("done") || Background.now() >= waitEnd;
    }

    @Override
    boolean adapt(Server server, Map<String, ?> request, Failure rejection) {
        boolean isLower =
                rejection.waitMax > 0
                        && request.get("waitMs") instanceof Long asked
                        && rejection.waitMax < asked;
        if (isLower) {
            server.waitMax = rejection.waitMax;
        }
        return isLower;
    }

    @Override
    void undo(Server server, String clusterId) {
        lease.undoAt(server, clusterId);
    }
}
