package raftlock;

import java.util.Set;
import java.util.concurrent.CompletableFuture;

/** One call of `lead`, which keeps trying while the cluster is unavailable or full. */
final class Candidate {
    /**
     * The average pause between attempts. Capacity returns when other clients release locks or an
     * operator acts, so faster retries gain little.
     */
    private static final long PAUSE = 1_000;

    /**
     * How often the rejection is logged again, so that it appears in the recent logs of a waiting
     * service.
     */
    private static final long REPORT_INTERVAL = 60_000;

    private static final Set<String> REASONS = Set.of("LIMIT_REACHED", "QUEUE_FULL", "DISK_LOW");

    private long quietUntil;

    /** Whether a quota, the lock table, a queue or the leader's disk is full. */
    static boolean isOutOfCapacity(RaftLockException error) {
        return error.getCause() instanceof Failure failure && REASONS.contains(failure.reason);
    }

    /**
     * Logs the rejection. The result completes when the next attempt is due, at `end` at the
     * latest.
     */
    CompletableFuture<Void> pause(String name, RaftLockException rejection, long end) {
        if (Background.now() >= quietUntil) {
            quietUntil = Background.now() + REPORT_INTERVAL;
            var warning =
                    "cannot join the election for "
                            + name
                            + ": "
                            + rejection.getMessage()
                            + "; retrying";
            Background.LOG.log(System.Logger.Level.WARNING, warning);
        }
        var over = new CompletableFuture<Void>();
        Background.at(
                Math.min(Background.now() + Background.around(PAUSE), end),
                () -> over.complete(null));
        return over;
    }
}
