package raftlock;

import static raftlock.Checks.SHORT_TTL;
import static raftlock.Checks.equal;
import static raftlock.Checks.fails;
import static raftlock.Checks.spawn;
import static raftlock.Checks.until;
import static raftlock.FakeServer.NO;
import static raftlock.FakeServer.YES;
import static raftlock.FakeServer.never;

import raftlock.RaftLockException.Kind;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Semaphore;
import java.util.stream.IntStream;

/** Waits, retries and watches, with servers that misbehave. */
final class CallChecks {
    private CallChecks() {}

    static void lostAnswersAndLongPollsKeepTheRequestId(FakeServer server) throws Exception {
        server.on(
                "Lock",
                (request, count) ->
                        count == 1
                                ? null
                                : count == 2 ? "{'queued':true}" : count == 3 ? "{'succ" : YES);
        server.client().lock("a").run(guard -> equal(9007199254740993L, guard.token()));
        equal(1, server.seen("Lock", "requestId").size());
        equal(List.of("3000"), server.seen("Lock", "answerMs"));
        equal(List.of("9007199254740993"), server.seen("Unlock", "fencingToken"));
    }

    static void theRetryTimeIsKept(FakeServer server) throws Exception {
        var times = new CopyOnWriteArrayList<Long>();
        var limited =
                "{'code':'resource_exhausted','details':[{'debug':{'reason':'RATE_LIMITED'}},{'debug':{'retryDelay':'0.900s'}}]}";
        server.on(
                "Lock",
                (request, count) -> times.add(Background.now()) && count == 1 ? limited : YES);
        server.client().lock("a").acquire().close();
        equal(true, times.get(1) - times.get(0) >= 890);
    }

    static void aLateGrantThatIsGoneIsAskedForAnew(FakeServer server) throws Exception {
        server.on(
                "Lock",
                (request, count) -> {
                    if (server.seen("Lock", "requestId").indexOf(request.text("requestId")) > 0) {
                        return YES;
                    }
                    Thread.sleep(SHORT_TTL.toMillis() / 3 + 100);
                    return "{'success':true,'fencingToken':'1'}";
                });
        server.on("Renew", (request, count) -> request.number("fencingToken") == 1 ? NO : YES);
        server.client()
                .lock("a")
                .ttl(SHORT_TTL)
                .run(guard -> equal(9007199254740993L, guard.token()));
        equal(2, server.seen("Lock", "requestId").size());
    }

    static void anInterruptedWaitIsGivenBackBeforeCloseReturns(FakeServer server) throws Exception {
        server.on("Lock", (request, count) -> count == 1 ? "{'queued':true}" : never());
        try (var client = server.client()) {
            var wait = spawn(() -> client.lock("a").acquire());
            until(() -> server.calls("Lock").size() > 1);
            wait.cancel(true);
        }
        equal(server.seen("Lock", "requestId"), server.seen("Unlock", "requestId"));
        equal(List.of(""), server.seen("Unlock", "fencingToken"));
    }

    static void severalNamesAreGivenBackBeforeTheOrderedRound(FakeServer server) throws Exception {
        var freed = new CompletableFuture<List<String>>();
        server.on(
                "Lock",
                (request, count) -> {
                    if (request.text("resourceId").equals("a")) {
                        return YES;
                    }
                    if (request.number("waitMs") == 0) {
                        return NO;
                    }
                    freed.complete(server.seen("Unlock", "resourceId"));
                    return YES;
                });
        server.client().lock("a", "b").acquire().close();
        equal(true, freed.get().contains("a"));
        equal(List.of("a", "b"), server.seen("Renew", "resourceId").stream().sorted().toList());
    }

    static void eachNameHasItsOwnFencingToken(FakeServer server) throws Exception {
        server.on(
                "Lock",
                (request, count) -> YES.replace("9007199254740993", Integer.toString(count)));
        // In UTF-16, the emoji would sort first.
        server.client()
                .lock("\ud83d\udd12", "\uff01")
                .run(
                        guard -> {
                            equal(
                                    List.of(1L, 2L, 2L),
                                    List.of(
                                            guard.tokenOf("\uff01"),
                                            guard.tokenOf("\ud83d\udd12"),
                                            guard.token()));
                        });
    }

    static void aForeignGrantIsGivenBackWhileALockIsHeld(FakeServer server) throws Exception {
        var client = server.client();
        var held = client.lock("a").ttl(SHORT_TTL).withoutInterrupt().acquire();
        server.cluster = "foreign";
        client.lock("b")
                .run(
                        guard -> {
                            equal(false, held.isHeld());
                            equal(List.of("b"), server.seen("Unlock", "resourceId"));
                        });
    }

    static void aRequestThatWasGivenBackHoldsNothingInTheNewCluster(FakeServer server)
            throws Exception {
        var client = server.client();
        var held = client.lock("a").withoutInterrupt().acquire();
        server.cluster = "new";
        spawn(
                () -> {
                    until(() -> !server.calls("Unlock").isEmpty());
                    held.close();
                });
        client.lock("b")
                .run(
                        guard -> {
                            var ids = server.seen("Lock", "requestId");
                            equal(
                                    false,
                                    server.seen("Unlock", "requestId")
                                            .contains(ids.get(ids.size() - 1)));
                        });
    }

    static void aCallGetsPastABusyAndADeadServer(FakeServer server) throws Exception {
        server.on(
                "Lock",
                (request, count) ->
                        "{'code':'unavailable','details':[{'debug':{'reason':'QUEUE_BUSY'}}]}");
        var dead = new FakeServer();
        dead.on("Lock", (request, count) -> null);
        var builder =
                RaftLock.builder()
                        .endpoints(server.endpoint(), dead.endpoint(), new FakeServer().endpoint());
        Checks.patient(builder).lock("a").tryAcquire().orElseThrow().close();
    }

    static void anOlderCallGetsTheNextFreeConnection(FakeServer server) throws Exception {
        var client = server.client();
        client.get("the address is known now");
        var answers = new Semaphore(0);
        server.on(
                "Renew",
                (request, count) -> {
                    answers.acquire();
                    return YES;
                });
        var calls =
                IntStream.range(0, 66)
                        .mapToObj(
                                number ->
                                        new Call(
                                                client.cluster,
                                                "Renew",
                                                Map.of("resourceId", "" + number)) {
                                            @Override
                                            long attemptTimeout(Map<String, ?> request) {
                                                return 60_000;
                                            }

                                            @Override
                                            long tolerance() {
                                                return Background.NEVER;
                                            }
                                        })
                        .toList();
        for (int number = 65; number >= 2; number--) {
            calls.get(number).start(Background.NEVER);
        }
        until(() -> server.calls("Renew").size() == 64);
        for (int number = 1; number >= 0; number--) {
            calls.get(number).start(Background.NEVER);
        }
        answers.release();
        until(() -> server.calls("Renew").size() > 64);
        equal("0", server.calls("Renew").get(64).text("resourceId"));
    }

    private static String waitTooLong(long limit) {
        var details = "[{'debug':{'metadata':{'wait_ms_max':'" + limit + "'}}}]";
        return "{'code':'invalid_argument','message':'wait_ms is too long','details':"
                + details
                + "}";
    }

    static void aWaitFailsIfTheClusterForbidsWaiting(FakeServer server) throws Exception {
        server.on("Lock", (request, count) -> waitTooLong(0));

        fails(Kind.INVALID, "wait_ms", () -> server.client().lock("a").acquire());
        equal(List.of("600000"), server.seen("Lock", "waitMs"));
    }

    static void aLoweredLimitOfWaitsIsKept(FakeServer server) throws Exception {
        var tooLong = waitTooLong(2_000);
        server.on(
                "Lock",
                (request, count) ->
                        request.number("waitMs") > 2_000 || request.text("resourceId").equals("b")
                                ? tooLong
                                : YES);
        var client = server.client();
        client.lock("a").acquire().close();
        fails(Kind.INVALID, "wait_ms", () -> client.lock("b").acquire());
        equal(List.of("600000", "2000"), server.seen("Lock", "waitMs"));
        equal(List.of("3000", "1000"), server.seen("Lock", "answerMs"));
    }

    static void inACrowdOnlyABusyLockIsWaitedFor(FakeServer server) throws Exception {
        server.on("Watch", (request, count) -> never());
        try (var client = server.client()) {
            for (int i = 0; i < 64; i++) {
                client.watch("a");
            }
            until(() -> server.calls("Watch").size() >= 64);
            client.lock("free").acquire().close();
            equal(List.of(""), server.seen("Lock", "waitMs"));
            server.on("Lock", (request, count) -> request.number("waitMs") == 0 ? NO : YES);
            client.lock("busy").acquire().close();
        }
    }

    static void theLowestNameIsWaitedFor(FakeServer server) throws Exception {
        server.client().lock("b", "a").acquire().close();
        equal(List.of("a", "b"), server.seen("Lock", "resourceId"));
    }

    static void aWrongPortIsSuggested(FakeServer server) throws Exception {
        server.cluster = null;
        fails(Kind.UNAVAILABLE, "client port", () -> soonGivingUp(server).get("a"));
        server.on("GetLock", (request, count) -> null);
        fails(Kind.UNAVAILABLE, "client port", () -> soonGivingUp(server).get("a"));
    }

    static void anEndlessWaitFailsIfNoServerEverNamesACluster(FakeServer server) throws Exception {
        server.cluster = null;
        server.on("Lock", (request, count) -> "{'code':'unavailable','message':'not ready'}");
        fails(Kind.UNAVAILABLE, "not ready", () -> soonGivingUp(server).lock("a").acquire());
    }

    static void oneForeignServerOfTwoIsNoMajority(FakeServer server) throws Exception {
        var other = new FakeServer();
        other.cluster = "foreign";
        var client = server.clientBefore(other, "Unlock");
        client.lock("a").acquire().close();
        // Disables probes, whose timeout would replace the expected error.
        client.cluster.silenceMin = client.cluster.attemptTimeoutMin;
        server.on("GetLock", (request, count) -> null);
        fails(Kind.UNAVAILABLE, "another cluster", () -> client.get("a"));
    }

    static void anEndlessWaitFailsIfNoServerWasEverReached(FakeServer server) throws Exception {
        server.cluster = null;
        fails(
                Kind.UNAVAILABLE,
                server.endpoint() + ": not a RaftLock server",
                () -> soonGivingUp(server).lock("a").acquire());
    }

    static void aWatchSkipsEqualAndOlderStates(FakeServer server) throws Exception {
        var line = "{'revision':'%d','locks':[{'queueLength':%d}]}\n";
        server.on(
                "Watch",
                (request, count) ->
                        count == 1
                                ? line.formatted(5, 1) + "{'error':{'code':'aborted'}}\n"
                                : line.formatted(4, 9)
                                        + line.formatted(5, 1)
                                        + "{'revision':'6'}\n"
                                        + line.formatted(7, 2));
        var client = server.client();
        var watch = client.watch("a");
        equal(List.of(1, 2), List.of(watch.next().waiters(), watch.next().waiters()));
        client.close();
        fails(Kind.CLOSED, "", watch::next);
    }

    static void aWatchEndsWhenItsReconnectIsRejected(FakeServer server) throws Exception {
        var line = "{'locks':[{'holders':[{'metadata':{'k':'v'}}]}]}\n";
        server.on("Watch", (request, count) -> line);
        var watch = server.client().watch("a");
        equal(Map.of("k", "v"), watch.next().holder().orElseThrow().metadata());
        server.on("Watch", (request, count) -> "{'code':'permission_denied'}");
        fails(Kind.DENIED, "", watch::next);
    }

    static void unavailableIsRetriedWhateverItsReasonAndItsMessageIsReported(FakeServer server)
            throws Exception {
        var unknownKey =
                "503 {'code':'unavailable','message':'unknown key ID','details':[{'debug':{'reason':'SOME_NEW_REASON'}}]}";
        server.on(
                Boolean.getBoolean("unary") ? "Lock" : "Batch",
                (request, count) -> {
                    return count < 3
                            ? unknownKey
                            : Boolean.getBoolean("unary") ? YES : FakeServer.SPLIT;
                });
        server.client().lock("a").acquire().close();
        server.on("GetLock", (request, count) -> unknownKey);
        fails(Kind.UNAVAILABLE, "unknown key ID", () -> soonGivingUp(server).get("a"));
    }

    /**
     * A client with a short connect timeout. It sends no probes, whose timeout could replace the
     * expected error.
     */
    private static RaftLock soonGivingUp(FakeServer server) {
        var client =
                RaftLock.builder()
                        .endpoints(server.endpoint())
                        .connectTimeout(Duration.ofSeconds(8))
                        .build();
        client.cluster.silenceMin = Duration.ofHours(1).toMillis();
        return client;
    }
}
