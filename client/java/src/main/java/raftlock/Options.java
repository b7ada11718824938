package raftlock;

import java.time.Duration;
import java.time.Instant;
import java.util.HashMap;
import java.util.Map;
import java.util.function.Consumer;

/** The options of a {@link LockRequest}. They are never modified once a request uses them. */
final class Options {
    /** The fields of the Lock request, except the TTL. */
    final Map<String, Object> fields = new HashMap<>();

    /** The metadata. If it was set, `fields` contains it too. */
    Map<String, String> metadata = Map.of();

    long ttl = 30_000;
    long delay;
    boolean renews = true;
    long maxHold = Background.NEVER;
    long wait = Background.NEVER;
    boolean interrupts = true;
    boolean isAsync;
    boolean awaitsRelease = true;
    Consumer<Duration> onSkip = sinceLastRun -> {};

    /** The scheduled time for `every`, or null. */
    Instant startedAt;

    Options copy() {
        var copy = new Options();
        copy.fields.putAll(fields);
        copy.metadata = metadata;
        copy.ttl = ttl;
        copy.delay = delay;
        copy.renews = renews;
        copy.maxHold = maxHold;
        copy.wait = wait;
        copy.interrupts = interrupts;
        copy.isAsync = isAsync;
        copy.awaitsRelease = awaitsRelease;
        copy.onSkip = onSkip;
        copy.startedAt = startedAt;
        return copy;
    }

    boolean isExclusive() {
        return !fields.containsKey("mode");
    }

    void requireSingleExclusiveLock(int names, String method) {
        if (names > 1 || !isExclusive()) {
            throw RaftLockException.invalid(method + " requires a single exclusive lock");
        }
    }
}
