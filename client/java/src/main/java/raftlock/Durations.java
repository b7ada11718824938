package raftlock;

import java.time.Duration;
import java.util.Locale;
import java.util.concurrent.TimeUnit;

/** Checks the durations that the application passes, and converts them to milliseconds. */
final class Durations {
    static final Duration TTL_MAX = Duration.ofHours(24);

    private static final Duration SECOND = Duration.ofSeconds(1);
    private static final Duration YEAR = Duration.ofDays(366);

    private Durations() {}

    static long ttl(Duration ttl) {
        return between(ttl, SECOND, TTL_MAX, "TTL must be between 1s and 24h");
    }

    static long lockDelay(Duration delay) {
        return between(
                delay,
                Duration.ZERO,
                Duration.ofSeconds(60),
                "lockDelay must be between 0s and 60s");
    }

    static long keep(Duration keep) {
        return between(keep, SECOND, YEAR, "keep must be between 1 second and 366 days");
    }

    static long period(Duration period) {
        return between(period, SECOND, YEAR, "period must be between 1 second and 366 days");
    }

    static long minGap(Duration minGap, Duration period) {
        long gap = clamped(minGap);
        if (gap >= 1 && gap < period.toMillis()) {
            return gap;
        }
        var rule = "minGap must be at least 1 ms and less than the period (" + format(period) + ")";
        throw RaftLockException.invalid(rule + ", got " + format(minGap));
    }

    /** Checks a duration that must be at least 1 ms and has no upper limit. */
    static long positive(Duration time, String setting) {
        if (clamped(time) == 0) {
            throw RaftLockException.invalid(
                    setting + " must be at least 1 ms, got " + format(time));
        }
        return clamped(time);
    }

    /** Converts to milliseconds, clamped to the range from 0 to NEVER. */
    static long clamped(Duration time) {
        return Math.max(0, Math.min(TimeUnit.MILLISECONDS.convert(time), Background.NEVER));
    }

    static String format(Duration time) {
        return time.toString().substring(2).toLowerCase(Locale.ROOT);
    }

    static String format(long milliseconds) {
        return format(Duration.ofMillis(milliseconds));
    }

    private static long between(Duration time, Duration least, Duration most, String rule) {
        if (time.compareTo(least) < 0 || time.compareTo(most) > 0) {
            throw RaftLockException.invalid(rule + ", got " + format(time));
        }
        return time.toMillis();
    }
}
