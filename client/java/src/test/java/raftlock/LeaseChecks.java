package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.fails;
import static raftlock.Checks.lease;
import static raftlock.Checks.loses;
import static raftlock.Checks.spawn;
import static raftlock.Checks.until;
import static raftlock.Checks.untilInterrupted;
import static raftlock.FakeServer.NO;
import static raftlock.FakeServer.NO_LEADER;
import static raftlock.FakeServer.YES;

import raftlock.RaftLockException.Kind;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;

/** Extensions, metadata updates, done marks, lock delays and the maximum hold time. */
final class LeaseChecks {
    private static final Duration TTL = Duration.ofSeconds(3);
    private static final Duration MINUTE = Duration.ofMinutes(1);
    private static final Duration HOUR = Duration.ofHours(1);
    private static final Duration BRIEF = Duration.ofMillis(200);

    private LeaseChecks() {}

    static void anExtensionIsConditionalAndLeavesTheLockDelayToTheServers(FakeServer server)
            throws Exception {
        var guard = server.client().lock("a").ttl(MINUTE).lockDelay(MINUTE).acquire();
        equal(true, guard.remaining().toMillis() <= 54_000);
        server.on(
                "Renew",
                (request, count) -> "{'success':true,'remainingMs':'3660000','leaseVersion':'2'}");
        guard.extend(HOUR);
        equal(List.of("120000"), server.seen("Lock", "ttlMs"));
        equal(List.of("3660000"), server.seen("Renew", "atLeastMs"));
        equal(List.of("9007199254740993"), server.seen("Renew", "fencingToken"));
        equal(List.of(""), server.seen("Renew", "ttlMs"));
        equal(53L, guard.remaining().minusMillis(1).toMinutes());
        fails(Kind.INVALID, "at most 24h", () -> guard.extend(Duration.ofHours(24)));
        guard.close();
        equal(Duration.ZERO, guard.remaining());
    }

    static void theNewestLeaseVersionSetsTheDeadlineInEitherDirection(FakeServer server)
            throws Exception {
        var lease = lease(server.client(), "a", 30_000);
        long now = Background.now();
        lease.begin(now, 30_000);
        var longer = lease.terms.withTtl(100_000);
        lease.extended(renewal(now + 10, 100_000, 3), lease.terms);
        equal(now + 27_010, lease.end());
        lease.extended(renewal(now + 20, 100_000, 2), longer);
        equal(now + 90_010, lease.end());
        lease.extended(renewal(now, 50_000, 4), lease.terms);
        equal(now + 45_000, lease.end());
        lease.extended(
                new Call.Answer(new Json(Map.of("remainingMs", "40000")), "", now, false), longer);
        lease.extended(renewal(now + 30, 100_000, 5), longer);
        equal(now + 36_000, lease.end());
    }

    static void anExtensionTrustsOnlyTheLeaseThatTheClusterGranted(FakeServer server)
            throws Exception {
        // A leader below state machine version 3 ignores atLeastMs, and sends no lease version.
        server.on("Renew", (request, count) -> "{'success':true,'remainingMs':'60000'}");
        var guard = server.client().lock("a").ttl(MINUTE).acquire();

        fails(Kind.INVALID, "granted only 1m", () -> guard.extend(HOUR));
        equal(List.of("3600000"), server.seen("Renew", "atLeastMs"));
        equal(true, guard.isHeld() && guard.remaining().toMillis() <= 54_000);

        guard.extend(TTL);
    }

    static void aRejectedUpdateKeepsTheLock(FakeServer server) throws Exception {
        var rejection = "{'code':'invalid_argument','message':'because'}";
        server.on("Renew", (request, count) -> rejection);
        server.on("Annotate", (request, count) -> rejection);
        var guard = server.client().lock("a").ttl(MINUTE).acquire();

        fails(Kind.INVALID, "because", () -> guard.extend(HOUR));
        fails(Kind.INVALID, "because", () -> guard.annotate(Map.of()));
        equal(true, guard.isHeld());
    }

    static void aRevokedLockCannotBeExtendedButKeepsItsLease(FakeServer server) throws Exception {
        server.on("Renew", (request, count) -> "{'remainingMs':'100000','revokedBy':'ann'}");
        var guard = server.client().lock("a").ttl(HOUR).lockDelay(MINUTE).acquire();
        var told = new CompletableFuture<Guard.Revocation>();
        guard.onRevoked(told::complete);
        loses(LossCause.REVOKED, () -> guard.extend(HOUR));
        equal("ann", told.get().by());
        equal(true, guard.isHeld() && guard.remaining().toMillis() <= 36_000);
    }

    static void metadataUpdatesAreNumberedAndCanRevealALoss(FakeServer server) throws Exception {
        server.on(
                "Annotate",
                (request, count) ->
                        count == 1 ? NO_LEADER : request.number("sequence") == 1 ? YES : NO);
        var guard = server.client().lock("a").acquire();
        guard.annotate(Map.of("rows", "5"));
        equal(List.of("1"), server.seen("Annotate", "sequence"));
        equal(Map.of("rows", "5"), server.calls("Annotate").get(0).get("metadata").texts());
        loses(LossCause.NOT_HOLDER, () -> guard.annotate(Map.of()));
        loses(LossCause.NOT_HOLDER, guard::close);
        equal(false, Thread.interrupted());
    }

    static void theWorkCanMarkItselfDone(FakeServer server) throws Exception {
        var client = server.client();
        equal(true, client.lock("a").once(HOUR, guard -> guard.finish(MINUTE)));
        equal(List.of("60000"), server.seen("Unlock", "keepMs"));
        fails(
                Kind.INVALID,
                "exclusive",
                () -> client.lock("b").shared().run(guard -> guard.finish(MINUTE)));
    }

    static void withoutAutoRenewalTheLeaseExpires(FakeServer server) throws Exception {
        fails(
                Kind.LOST,
                "auto-renewal is off",
                () ->
                        server.client()
                                .lock("a")
                                .ttl(TTL)
                                .withoutAutoRenew()
                                .run(
                                        guard -> {
                                            // A slow grant is confirmed by a renewal.
                                            server.calls("Renew").clear();
                                            untilInterrupted();
                                        }));
        equal(List.of(), server.calls("Renew"));
    }

    /**
     * Tests the README's equivalent of Redisson's leaseTime: a fixed lease that is never released.
     */
    static void aFixedLeaseExpiresWithoutAnInterruptAndCanBeAcquiredAgain(FakeServer unused)
            throws Exception {
        try (var server = RaftLockTestServer.start()) {
            var request =
                    Checks.patient(RaftLock.builder().endpoints(server.endpoint()))
                            .lock("throttle")
                            .ttl(Duration.ofSeconds(1))
                            .withoutAutoRenew()
                            .withoutInterrupt()
                            .waitAtMost(Duration.ofSeconds(Checks.LIMIT_SECONDS));
            var first = request.tryAcquire().orElseThrow();
            equal(true, request.tryAcquire().orElseThrow().token() > first.token());
            equal(false, first.isHeld() || Thread.interrupted());
        }
    }

    static void theMaximumHoldTimeStopsRenewalsAndOnlyTheHolderReleases(FakeServer server)
            throws Exception {
        var client =
                Checks.patient(
                        RaftLock.builder()
                                .endpoints(server.endpoint())
                                .defaultMaxHold(BRIEF)
                                .defaultTtl(Checks.SHORT_TTL));
        var guard = client.lock("a").withoutInterrupt().acquire();
        var other = client.lock("other").maxHold(HOUR).acquire();
        until(() -> !guard.isHeld());
        server.calls("Renew").clear();
        until(() -> server.seen("Renew", "resourceId").contains("other"));
        equal(List.of("other"), server.seen("Renew", "resourceId"));
        equal(List.of(), server.calls("Unlock"));
        loses(LossCause.MAX_HOLD, () -> guard.finish(HOUR));
        equal(List.of(""), server.seen("Unlock", "keepMs"));
        other.check();
    }

    static void aLockWithADelayIsNotReleasedAfterItsMaximumHoldTime(FakeServer server)
            throws Exception {
        try (var client = server.client()) {
            loses(
                    LossCause.MAX_HOLD,
                    () ->
                            client.lock("a")
                                    .maxHold(BRIEF)
                                    .lockDelay(MINUTE)
                                    .run(guard -> untilInterrupted()));
        }
        equal(List.of(), server.calls("Unlock"));
    }

    static void theMaximumHoldTimeEndsAnExtensionAndOutlastsClose(FakeServer server)
            throws Exception {
        var client = server.client();
        var request = client.lock("a").ttl(HOUR).withoutInterrupt();
        var guard = request.maxHold(BRIEF).acquire();
        server.on("Renew", (any, count) -> NO_LEADER);
        loses(LossCause.MAX_HOLD, () -> guard.extend(HOUR));
        var lost = new CompletableFuture<LockLostException>();
        request.maxHold(TTL).acquire().onLost(lost::complete);
        spawn(client::close);
        equal(LossCause.MAX_HOLD, lost.get().lossCause());
        equal(List.of(), server.calls("Unlock"));
    }

    static void theMaximumHoldTimeIsATermLimit(FakeServer server) throws Exception {
        var terms = new AtomicInteger();
        fails(
                Kind.OTHER,
                "enough",
                () -> {
                    server.on(
                            "Lock",
                            (request, count) ->
                                    terms.get() == 0
                                            ? YES
                                            : "{'code':'internal','message':'enough'}");
                    server.client()
                            .lock("a")
                            .maxHold(BRIEF)
                            .lead(
                                    guard -> {
                                        terms.incrementAndGet();
                                        untilInterrupted();
                                    });
                });
        equal(true, server.seen("Unlock", "fencingToken").contains("9007199254740993"));
    }

    private static Call.Answer renewal(long sent, long remaining, long version) {
        var json =
                new Json(
                        Map.of(
                                "success",
                                "true",
                                "remainingMs",
                                "" + remaining,
                                "leaseVersion",
                                "" + version));
        return new Call.Answer(json, "", sent, false);
    }
}
