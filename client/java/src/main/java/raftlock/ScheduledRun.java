package raftlock;

import java.time.Duration;
import java.util.Map;

/**
 * One call of `every`: the schedule that it sends, and the retention period with which it finishes.
 */
final class ScheduledRun {
    private final long period;

    /** The minimum gap between runs, or 0 for the default. */
    private final long minGap;

    private final long began = Background.now();

    private Duration sinceLastRun = Duration.ZERO;
    private String lastOwner = "";

    ScheduledRun(long period, long minGap) {
        this.period = period;
        this.minGap = minGap;
    }

    /** The schedule for an attempt that is sent now. */
    Map<String, ?> schedule() {
        long elapsed = Background.now() - began;
        return Map.of("periodMs", period, "minGapMs", minGap, "elapsedMs", elapsed);
    }

    /** Records a response which says that the job is not due. */
    void skipped(Json response) {
        sinceLastRun = Duration.ofMillis(response.number("lastRunMs"));
        lastOwner = response.text("holder");
    }

    Duration sinceLastRun() {
        return sinceLastRun;
    }

    /**
     * Whether a skip may have missed a period. A last run within half a period is expected: another
     * host ran the job for this period.
     */
    boolean isUnexpectedSkip() {
        return sinceLastRun.toMillis() > period / 2;
    }

    String describeSkip(String name) {
        return "skipped "
                + name
                + ", although its last run, by "
                + lastOwner
                + ", started "
                + Durations.format(sinceLastRun)
                + " ago, which is over half a period; all hosts must fire at the same time; for an interval, run a loop inside lead;"
                + " if scheduled runs start late, lower minGap";
    }

    /**
     * The retention period for a run that finishes now. The API prescribes this formula, because a
     * request without a schedule sees only the retention period.
     */
    long keep() {
        long rest = (minGap != 0 ? minGap : period * 5 / 6) - (Background.now() - began);
        return Math.max(rest, Math.max(period / 12, 1_000));
    }
}
