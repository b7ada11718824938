package raftlock;

import static raftlock.Checks.SHORT_TTL;
import static raftlock.Checks.equal;
import static raftlock.Checks.loses;
import static raftlock.Checks.until;
import static raftlock.FakeServer.NO;
import static raftlock.FakeServer.never;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.atomic.AtomicLong;

/**
 * The client counts a suspend, and works wherever its clock's origin lies. A native image
 * initializes classes on the build machine, so the origin has no relation to {@code
 * System.nanoTime} at run time.
 */
final class ClockChecks {
    private static final long TEN_DAYS = Duration.ofDays(10).toNanos();

    /** Nearly the largest distance between two readings of {@code System.nanoTime}. */
    private static final long FARTHEST = Long.MAX_VALUE - TEN_DAYS;

    private ClockChecks() {}

    static void aLeaseIsRenewedWhereverTheOriginLies(FakeServer unused) throws Exception {
        withEachOrigin("renews");
    }

    static void aLossIsSignaledWhereverTheOriginLies(FakeServer unused) throws Exception {
        withEachOrigin("signalsALoss");
    }

    static void aTryLockDoesNotWaitWhereverTheOriginLies(FakeServer unused) throws Exception {
        withEachOrigin("triesALock");
    }

    static void aSuspendCountsAgainstTheLease(FakeServer unused) throws Exception {
        new Deployment().call(ClockChecks.class, "losesALockInASuspend");
    }

    static void aJumpOfTheWallClockIsNoSuspend(FakeServer unused) {
        var jump = new AtomicLong();
        var suspended =
                new SuspendTime(() -> System.currentTimeMillis() + jump.get(), "/proc/uptime");
        for (int hours = -100; hours < 100; hours++) {
            jump.set(Duration.ofHours(hours).toMillis());
            equal(true, suspended.total() < 100);
        }
    }

    private static void losesALockInASuspend() throws Exception {
        var uptime = Files.createTempFile("uptime", "");
        var jump = new AtomicLong();
        writeUptime(uptime, Duration.ZERO);
        Background.suspended =
                new SuspendTime(() -> System.currentTimeMillis() + jump.get(), uptime.toString());

        try (var client = new FakeServer().defaultClient()) {
            // No timer of this lease is due during the test.
            var guard = client.lock("a").ttl(Duration.ofHours(1)).acquire();
            var suspend = Duration.ofHours(2);
            writeUptime(uptime, suspend);
            jump.set(suspend.toMillis());

            equal(Duration.ZERO, guard.remaining());
            until(Thread.currentThread()::isInterrupted);
            loses(LossCause.EXPIRED, guard::close);
        }
    }

    private static void writeUptime(Path file, Duration suspended) throws IOException {
        double seconds = System.nanoTime() / 1e9 + suspended.toSeconds();
        var next = Files.writeString(Files.createTempFile("uptime", ""), seconds + " 0.00\n");
        Files.move(next, file, StandardCopyOption.ATOMIC_MOVE);
    }

    private static void renews() throws Exception {
        var server = new FakeServer();
        try (var client = server.client();
                var guard = client.lock("a").ttl(SHORT_TTL).acquire()) {
            until(() -> !server.calls("Renew").isEmpty());
            equal(true, guard.isHeld());
            equal(true, guard.remaining().compareTo(SHORT_TTL) <= 0);
        }
    }

    private static void signalsALoss() throws Exception {
        var server = new FakeServer();
        server.on("Renew", (request, count) -> never());
        try (var client = server.client()) {
            var guard = client.lock("a").ttl(SHORT_TTL).acquire();
            until(Thread.currentThread()::isInterrupted);
            equal(false, guard.isHeld());
            loses(LossCause.EXPIRED, guard::close);
        }
    }

    private static void triesALock() throws Exception {
        var server = new FakeServer();
        server.on("Lock", (request, count) -> NO);
        try (var client = server.client()) {
            equal(false, client.lock("a").tryAcquire().isPresent());
            equal(1, server.calls("Lock").size());
            equal(0L, server.calls("Lock").get(0).number("waitMs"));
        }
    }

    /** Runs a method of this class concurrently in several deployments. */
    private static void withEachOrigin(String method) throws Exception {
        var runs =
                List.of(TEN_DAYS, FARTHEST, -FARTHEST).stream()
                        .map(shift -> Checks.spawn(() -> withOrigin(shift, method)))
                        .toList();
        for (var run : runs) {
            run.get();
        }
    }

    private static void withOrigin(long shift, String method) throws Exception {
        var deployment = new Deployment();
        deployment.call(ClockChecks.class, "moveOrigin", shift);
        deployment.call(ClockChecks.class, method);
    }

    private static void moveOrigin(long nanos) {
        Background.origin += nanos;
    }
}
