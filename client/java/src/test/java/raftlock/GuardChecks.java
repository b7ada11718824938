package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.fails;
import static raftlock.Checks.lease;
import static raftlock.Checks.spawn;
import static raftlock.Checks.until;
import static raftlock.Checks.untilInterrupted;
import static raftlock.FakeServer.NO;
import static raftlock.FakeServer.YES;
import static raftlock.FakeServer.never;

import raftlock.RaftLockException.Kind;

import java.lang.ref.WeakReference;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;

/** Guards: lease renewal, interrupts on loss, and how the lock is released when the work ends. */
final class GuardChecks {
    private static final Duration TTL = Checks.SHORT_TTL;

    private GuardChecks() {}

    static void aLossInterruptsTheWorkAndNothingAfterIt(FakeServer server) throws Exception {
        var request = server.client().lock("a").ttl(TTL);
        fails(
                Kind.LOST,
                "not renewed",
                () ->
                        request.run(
                                guard -> {
                                    server.on("Renew", (any, count) -> never());
                                    until(Thread.currentThread()::isInterrupted);
                                }));
        equal(false, Thread.interrupted());
        equal(List.of(), server.calls("Unlock"));
    }

    static void aLeaseThatEndsDuringTheReleaseInterruptsNobody(FakeServer server) throws Exception {
        var guard = server.client().lock("a").ttl(TTL).acquire();
        server.on("Unlock", (request, count) -> never());
        server.on("Renew", (request, count) -> NO);
        guard.close();
        guard.close();
        equal(false, Thread.interrupted() || guard.wasLost() || guard.isHeld());
    }

    static void anInterruptedThreadReleasesAndStaysInterrupted(FakeServer server) throws Exception {
        server.client().lock("a").run(guard -> Thread.currentThread().interrupt());
        equal(true, Thread.interrupted());
        equal(List.of("a"), server.seen("Unlock", "resourceId"));
    }

    static void anInnerGuardLeavesTheInterruptOfAnOuterOne(FakeServer server) throws Exception {
        var client = server.client();
        var outer = client.lock("outer").ttl(TTL).acquire();
        var inner = client.lock("inner").ttl(TTL).acquire();
        for (var name : List.of("outer", "inner")) {
            server.on(
                    "Renew",
                    (request, count) -> request.text("resourceId").equals(name) ? NO : YES);
            until(Thread::interrupted);
        }
        fails(Kind.LOST, "inner", inner::close);
        equal(true, Thread.currentThread().isInterrupted());
        fails(Kind.LOST, "outer", outer::close);
        equal(false, Thread.interrupted());
    }

    static void aGuardThatIsNeverClosedDoesNotEndALaterElection(FakeServer unused)
            throws Exception {
        var stub = new RaftLockStub();
        var forgotten = stub.lock("forgotten").maxHold(Duration.ofMillis(1)).acquire();
        until(Thread::interrupted);
        var terms = new AtomicInteger();
        stub.lock("a")
                .lead(
                        guard -> {
                            if (terms.incrementAndGet() > 2) {
                                return;
                            }
                            stub.lose("a");
                            untilInterrupted();
                        });
        equal(3, terms.get());
        // Closing the forgotten guard later still clears its interrupt, which the application has
        // restored.
        Thread.currentThread().interrupt();
        fails(Kind.LOST, "forgotten", forgotten::close);
        equal(false, Thread.interrupted());
    }

    /** Whatever a thread still refers to keeps the application's class loader alive. */
    static void aThreadKeepsNothingAfterItsLastGuard(FakeServer unused) throws Exception {
        spawn(
                        () -> {
                            var kept = new WeakReference<>(Interrupts.ofThisThread());
                            until(
                                    () -> {
                                        System.gc();
                                        return kept.get() == null;
                                    });
                        })
                .get();
    }

    static void renewalsCountAfterErrorsAndAfterTheirLimit(FakeServer server) throws Exception {
        server.on(
                "Renew",
                (request, count) -> {
                    if (count == 1) {
                        return "{'code':'unauthenticated'}";
                    }
                    until(() -> server.calls("Renew").size() > count);
                    return YES;
                });
        server.defaultClient()
                .lock("a")
                .ttl(Duration.ofSeconds(18))
                .run(
                        guard -> {
                            long end = Background.now() + guard.remaining().toMillis();
                            until(
                                    () ->
                                            Background.now() + guard.remaining().toMillis()
                                                    > end + 1_000);
                        });
    }

    static void aRevocationIsReportedAndLeadBeginsAgain(FakeServer server) throws Exception {
        var revoked = "{'remainingMs':'500','revokedBy':'host:7','revokedReason':'stuck: again'}";
        var told = new CompletableFuture<Guard.Revocation>();
        var terms = new AtomicInteger();
        server.client()
                .lock("a")
                .ttl(TTL)
                .lead(
                        guard -> {
                            if (terms.incrementAndGet() > 1) {
                                return;
                            }
                            guard.onRevoked(told::complete);
                            server.on("Renew", (request, count) -> told.isDone() ? YES : revoked);
                            untilInterrupted();
                        });
        equal(new Guard.Revocation("host:7", "stuck: again"), told.get());
        equal(2, terms.get());
    }

    static void aRevokedLeaderKeepsItsLease(FakeServer server) throws Exception {
        var terms = new AtomicInteger();
        server.client()
                .lock("a")
                .ttl(TTL)
                .lead(
                        guard -> {
                            equal(1, terms.incrementAndGet());
                            var told = new CompletableFuture<Guard.Revocation>();
                            guard.onRevoked(told::complete);
                            server.on(
                                    "Renew",
                                    (request, count) ->
                                            "{'remainingMs':'60000','revokedBy':'ann'}");
                            told.get();
                            guard.check();
                        });
    }

    static void aRenewalNamesNoTtlAndAShorterLeaseCounts(FakeServer server) throws Exception {
        server.on(
                "Renew",
                (request, count) ->
                        count == 1 ? "{'success':true,'remainingMs':'12000'}" : never());
        var lease = lease(server.client(), "a", 3_600_000);
        lease.begin(Background.now() - 20_000, 60_000); // The renewal is due.
        until(lease.lost::isDone);
        equal(true, server.calls("Renew").size() > 1);
        equal(List.of(""), server.seen("Renew", "ttlMs"));
    }

    static void closeFreesNoLockUnderRunningWork(FakeServer server) throws Exception {
        var client = server.client();
        client.lock("a")
                .ttl(TTL)
                .once(
                        TTL,
                        guard -> {
                            spawn(client::close);
                            until(Thread.currentThread()::isInterrupted);
                            fails(Kind.CLOSED, "", () -> guard.annotate(Map.of()));
                            int renewals = server.calls("Renew").size();
                            until(() -> server.calls("Renew").size() > renewals);
                            equal(List.of(), server.calls("Unlock"));
                            guard.finish(TTL);
                        });
        equal(List.of("12000"), server.seen("Unlock", "keepMs"));
        fails(Kind.CLOSED, "", () -> client.lock("a").acquire());
    }

    static void aJobThatSawTheCloseIsDoneOnlyIfItSaysSo(FakeServer server) throws Exception {
        fails(
                Kind.MAY_RUN_AGAIN,
                "closed",
                () -> runThroughClose(server, guard -> equal(false, guard.isHeld())));
        fails(
                Kind.MAY_RUN_AGAIN,
                "closed",
                () -> runThroughClose(server, guard -> fails(Kind.CLOSED, "", guard::check)));
        equal(List.of(""), server.seen("Unlock", "keepMs"));
        runThroughClose(
                server,
                guard -> {
                    equal(false, guard.isHeld());
                    guard.finish(TTL);
                });
        equal(List.of("", "12000"), server.seen("Unlock", "keepMs"));
    }

    static void aJobThatTheCloseInterruptedIsNotDone(FakeServer server) throws Exception {
        for (boolean restoresFlag : List.of(true, false)) {
            var client = server.defaultClient();
            LockRequest.Work<RuntimeException> job =
                    guard -> {
                        spawn(client::close);
                        until(Thread::interrupted);
                        if (restoresFlag) {
                            Thread.currentThread().interrupt();
                        }
                    };
            fails(Kind.MAY_RUN_AGAIN, "finish", () -> client.lock("a").once(TTL, job));
            equal(false, Thread.interrupted());
        }
        equal(List.of(""), server.seen("Unlock", "keepMs"));
    }

    static void aJobThatItsExecutorInterruptedIsNotDone(FakeServer server) throws Exception {
        var request = server.defaultClient().lock("a");
        fails(
                Kind.MAY_RUN_AGAIN,
                "interrupted",
                () -> request.every(TTL, guard -> Thread.currentThread().interrupt()));
        equal(true, Thread.interrupted());
        equal(List.of(""), server.seen("Unlock", "keepMs"));
    }

    static void aJobThatCannotHaveSeenTheCloseIsDone(FakeServer server) throws Exception {
        runThroughClose(server, guard -> {});
        equal(List.of("3600000"), server.seen("Unlock", "keepMs"));
    }

    private static void runThroughClose(FakeServer server, LockRequest.Work<Exception> rest)
            throws Exception {
        var client = server.client();
        client.lock("a")
                .withoutInterrupt()
                .once(
                        Duration.ofHours(1),
                        guard -> {
                            spawn(client::close);
                            until(client::isClosed);
                            rest.run(guard);
                        });
    }

    static void aRefusedFinishReleases(FakeServer server) throws Exception {
        server.on(
                "Unlock",
                (request, count) ->
                        request.number("keepMs") == 0
                                ? YES
                                : "{'code':'resource_exhausted','message':'full'}");
        fails(Kind.MAY_RUN_AGAIN, "full", () -> server.client().lock("a").once(TTL, Guard::check));
        equal(List.of("12000", ""), server.seen("Unlock", "keepMs"));
    }

    static void failedWorkIsNotDone(FakeServer server) throws Exception {
        fails(
                Kind.DONE,
                "of the work",
                () ->
                        server.client()
                                .lock("a")
                                .once(
                                        TTL,
                                        guard -> {
                                            throw new RaftLockException(
                                                    Kind.DONE, "of the work", null);
                                        }));
        equal(List.of(""), server.seen("Unlock", "keepMs"));
    }

    static void aReleaseTellsOfALossUnlessItWasRepeated(FakeServer server) throws Exception {
        server.on("Unlock", (request, count) -> count == 1 ? null : NO);
        var request = server.client().lock("a");
        request.acquire().close();
        fails(Kind.LOST, "before it was released", request.acquire()::close);
    }
}
