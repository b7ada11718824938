package raftlock;

/**
 * The pauses of one call between its rounds through the servers. They are short at first, to follow
 * an election closely, and grow as the outage lasts and with the number of calls that retry. The
 * call's monitor guards it.
 */
final class Backoff {
    /**
     * The maximum pause. It must stay below the two seconds for which a waiter keeps its queue
     * position after its server stops.
     */
    static final long PAUSE_MAX = 1_000;

    private static final long PAUSE_FIRST = 50;

    /** The longest pause while an election is the likely cause. */
    private static final long PAUSE_EARLY = 150;

    private final Cluster cluster;
    private int failures;
    private int rounds;
    private long failingSince;

    Backoff(Cluster cluster) {
        this.cluster = cluster;
    }

    /**
     * Returns the pause before the next attempt, which is 0 until as many attempts have failed as
     * there are servers.
     */
    long afterFailure(long pauseMax) {
        return ++failures < cluster.size() ? 0 : afterRound(pauseMax);
    }

    long afterRound(long pauseMax) {
        failures = 0;
        if (rounds++ == 0) {
            failingSince = Background.now();
            cluster.failing.incrementAndGet();
        }
        long cap =
                Math.max(PAUSE_EARLY, (Background.now() - failingSince) / 10)
                        + cluster.failing.get() / 2;
        return Background.around(
                Math.min(PAUSE_FIRST << Math.min(rounds - 1, 10), Math.min(cap, pauseMax)));
    }

    /** Called when the call has made progress or has finished. */
    void reset() {
        if (rounds > 0) {
            cluster.failing.decrementAndGet();
        }
        failures = 0;
        rounds = 0;
    }
}
