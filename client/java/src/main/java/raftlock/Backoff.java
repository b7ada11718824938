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
        failures++;
        return failures < cluster.size() ? 0 : afterRound(pauseMax);
    }

    /** Returns the pause after a round in which no server could serve the call. */
    long afterRound(long pauseMax) {
        if (rounds == 0) {
            failingSince = Background.now();
            cluster.failing.incrementAndGet();
        }
        rounds++;
        failures = 0;

        // The pause doubles with each round. Limiting the shift prevents an overflow.
        long doubled = PAUSE_FIRST << Math.min(rounds - 1, 10);

        // The cap stays low during an election. It rises with the length of the outage, and with
        // the number of failing calls, so that their retries do not flood the servers.
        long outage = Background.now() - failingSince;
        long crowdDelay = cluster.failing.get() / 2;
        long cap = Math.max(PAUSE_EARLY, outage / 10) + crowdDelay;

        long mean = Math.min(doubled, Math.min(cap, pauseMax));
        return Background.around(mean);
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
