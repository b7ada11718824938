package raftlock;

import static java.nio.charset.StandardCharsets.US_ASCII;

import java.io.FileInputStream;
import java.io.IOException;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.LongSupplier;

/**
 * The time that Linux has spent suspended. `System.nanoTime` stops meanwhile, but the boot clock,
 * like a lease on the servers, keeps running. It takes no lock.
 *
 * <p>Reading the boot clock opens a file, so it is read only after the wall clock has jumped, as it
 * does on a resume. The size of that jump never affects the result.
 */
final class SuspendTime {
    /** The smallest jump that counts, and the longest that a good reading takes. */
    private static final long TOLERANCE = 50;

    /** The resolution of the boot clock. */
    private static final long TICK = 10;

    /** The pause after a reading that failed or was slow. */
    private static final long RETRY_PAUSE = 1_000;

    /** The leads say how far the wall clock and the boot clock are ahead of `nanoTime`. */
    private record Reading(long wallLead, long bootLead, long total, long retryAt) {}

    private final LongSupplier wallClock;
    private final String uptimeFile;
    private final AtomicReference<Reading> last =
            new AtomicReference<>(new Reading(0, Long.MAX_VALUE, 0, Long.MIN_VALUE));

    /** `uptimeFile` has the format of /proc/uptime. Null if the system has no boot clock. */
    SuspendTime(LongSupplier wallClock, String uptimeFile) {
        this.wallClock = wallClock;
        this.uptimeFile = uptimeFile;
    }

    static SuspendTime ofThisSystem() {
        boolean isLinux = "Linux".equals(System.getProperty("os.name"));
        return new SuspendTime(System::currentTimeMillis, isLinux ? "/proc/uptime" : null);
    }

    /** The time spent suspended since the first call. It never decreases. */
    long total() {
        var known = last.get();
        // The second test rules out a pause of this thread between the two clocks.
        while (uptimeFile != null && isOutdated(known) && isOutdated(known)) {
            var fresh = read(known);
            if (last.compareAndSet(known, fresh)) {
                return fresh.total;
            }
            known = last.get();
        }
        return known.total;
    }

    private boolean isOutdated(Reading known) {
        long steady = steady();
        long jump = wallClock.getAsLong() - steady - known.wallLead;
        return Math.abs(jump) > TOLERANCE || steady >= known.retryAt;
    }

    private Reading read(Reading known) {
        long before = steady();
        long wallLead = wallClock.getAsLong() - before;
        long boot;
        try (var file = new FileInputStream(uptimeFile)) {
            var seconds = new String(file.readAllBytes(), US_ASCII).split(" ")[0];
            boot = Math.round(Double.parseDouble(seconds) * 1_000);
        } catch (IOException | RuntimeException unreadable) {
            return new Reading(wallLead, known.bootLead, known.total, before + RETRY_PAUSE);
        }
        long after = steady();

        // The true lead lies between these bounds. Only what is certain counts as a suspend, so a
        // pause of this thread never does.
        long least = boot - after;
        long most = boot + TICK - before;
        long bootLead = Math.max(least, Math.min(known.bootLead, most));
        long suspended = bootLead > known.bootLead ? bootLead - known.bootLead : 0;

        long retryAt = after - before > TOLERANCE ? after + RETRY_PAUSE : Long.MAX_VALUE;
        return new Reading(wallLead, bootLead, known.total + suspended, retryAt);
    }

    private static long steady() {
        return System.nanoTime() / 1_000_000;
    }
}
