package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.fails;
import static raftlock.Checks.lease;
import static raftlock.Checks.until;
import static raftlock.FakeServer.FLUSH;
import static raftlock.FakeServer.SPLIT;
import static raftlock.FakeServer.YES;
import static raftlock.FakeServer.never;

import raftlock.RaftLockException.Kind;

import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.stream.IntStream;

/** Batch calls, and the fallback to unary calls. */
final class BatchChecks {
    private BatchChecks() {}

    static void operationsShareCallsOfBoundedLength(FakeServer server) throws Exception {
        var client = connected(server);
        var leases =
                IntStream.range(0, 600)
                        .mapToObj(number -> lease(client, "n" + number, 30_000))
                        .toList();
        var calls = new ArrayList<CompletableFuture<Call.Answer>>();
        synchronized (client.cluster.current().batchedRenewals) {
            for (var lease : leases) {
                calls.add(lease.renewCall().start(Background.NEVER));
            }
        }
        for (var call : calls) {
            call.get();
        }
        equal(
                Batcher.OPERATIONS_MAX,
                batches(server).stream().mapToInt(List::size).max().orElseThrow());
    }

    static void callsHaveABoundedSize(FakeServer server) throws Exception {
        var names =
                IntStream.range(0, 40)
                        .mapToObj(number -> number + "\u20ac".repeat(1_000))
                        .toArray(String[]::new);
        for (var call : together(connected(server), 0, names)) {
            call.get();
        }
        for (var batch : batches(server)) {
            equal(true, batch.size() * 3_000 < 60 << 10);
        }
    }

    static void resultsMayBeReorderedSplitAndSparse(FakeServer server) throws Exception {
        server.on(
                "Batch",
                (request, count) ->
                        "{'results':[{'index':2,'lock':{}},{'ind"
                                + FLUSH
                                + "ex':1,'lock':{'holder':'b'}}]}\n{}\n{'r"
                                + FLUSH
                                + "esults':[{'lock':{'holder':'a'}}]}"
                                + FLUSH
                                + "\n");
        var holders = new ArrayList<String>();
        for (var call : together(connected(server), 0, "a", "b", "c")) {
            holders.add(call.get().json().text("holder"));
        }
        equal(List.of("a", "b", ""), holders);
    }

    static void anErrorFailsOnlyItsOperation(FakeServer server) throws Exception {
        server.on(
                "Lock",
                (request, count) ->
                        isFor(request, "a")
                                ? "{'code':'permission_denied','message':'not yours'}"
                                : YES);
        var client = connected(server);
        var calls = together(client, 0, "a", "b");
        fails(Kind.DENIED, "not yours", () -> client.await(calls.get(0)));
        equal(true, calls.get(1).get().json().is("success"));
    }

    static void aCallThatBreaksRetriesOnlyWhatWasUnanswered(FakeServer unused) throws Exception {
        var answered = "{'results':[{'lock':{}}]}\n";
        for (var rest :
                List.of(
                        "",
                        "{'resu",
                        "{'error':{'code':'internal'}}\n",
                        answered,
                        "{'results':[{'index':9,'lock':{}}]}\n")) {
            var server = new FakeServer();
            server.on("Batch", (request, count) -> count == 1 ? answered + rest : SPLIT);
            var calls = together(connected(server), 0, "a", "b");
            equal(
                    List.of(false, true),
                    List.of(calls.get(0).get().isRepeat(), calls.get(1).get().isRepeat()));
            equal(List.of("b"), server.seen("Lock", "resourceId"));
        }
    }

    static void withoutBatchUnaryCallsAreUsedForAWhile(FakeServer unused) throws Exception {
        for (var rejection :
                List.of(
                        FakeServer.NO_BATCH,
                        "404 not found",
                        "403 <html>",
                        "405 {'message':'no'}")) {
            var server = new FakeServer();
            server.on("Batch", (request, count) -> rejection);
            var client = connected(server);
            equal(false, together(client, Background.NEVER, "a").get(0).get().isRepeat());
            client.lock("a").acquire().close();
            equal(1, server.calls("Batch").size());
            client.cluster.current().refusesBatchesUntil = Background.now();
            client.lock("a").acquire().close();
            equal(2, server.calls("Batch").size());
        }
    }

    static void aServersOwnDenialIsNoFallback(FakeServer server) throws Exception {
        server.on(
                "Batch",
                (request, count) -> "403 {'code':'permission_denied','message':'not you'}");
        fails(Kind.DENIED, "not you", () -> server.client().lock("a").acquire());
        equal(List.of(), server.calls("Lock"));
    }

    static void malformedInputFailsNoNeighbor(FakeServer server) throws Exception {
        var malformed = "{'code':'invalid_argument','message':'lone surrogate'}";
        server.on("Batch", (request, count) -> count == 1 ? malformed : SPLIT);
        server.on("Lock", (request, count) -> isFor(request, "\ud800") ? malformed : YES);
        var client = connected(server);
        var calls = together(client, 0, "\ud800", "b");
        fails(Kind.INVALID, "surrogate", () -> client.await(calls.get(0)));
        equal(true, calls.get(1).get().json().is("success"));
        equal(true, client.cluster.current().takesBatches());
    }

    static void aParkedWaitDelaysNothing(FakeServer server) throws Exception {
        server.on("Lock", (request, count) -> isFor(request, "free") ? YES : never());
        var client = connected(server);
        for (int call = 0; call < 5; call++) {
            together(client, Background.NEVER, "busy", "free").get(1).get();
        }
        client.lock("free").acquire().close();
    }

    static void aCancelledWaitLeavesItsNeighborWaitingAndItsGrantIsReleased(FakeServer server)
            throws Exception {
        var cancelled = new CountDownLatch(1);
        server.on(
                "Lock",
                (request, count) -> {
                    cancelled.await();
                    if (isFor(request, "b")) {
                        until(() -> !server.calls("Unlock").isEmpty());
                    }
                    return "{'success':true,'fencingToken':'7'}";
                });
        var client = connected(server);
        var leases = List.of(lease(client, "a", 30_000), lease(client, "b", 30_000));
        var calls = together(client, Background.NEVER, leases);
        until(() -> server.calls("Lock").size() == 2);
        calls.get(0).cancel(false);
        leases.get(0).stop();
        cancelled.countDown();
        equal(false, calls.get(1).get().isRepeat());
        equal(List.of("a"), server.seen("Unlock", "resourceId"));
        equal(List.of("7"), server.seen("Unlock", "fencingToken"));
    }

    static void aLateDuplicateOfAGrantInUseIsNotReleased(FakeServer server) throws Exception {
        var client = connected(server);
        lease(client, "a", 30_000).undoLateGrant(client.cluster.current(), 7);
        client.close();
        equal(List.of(), server.calls("Unlock"));
    }

    static void aCallThatNobodyWantsIsDropped(FakeServer server) throws Exception {
        server.on("Lock", (request, count) -> never());
        var client = connected(server);
        var calls = together(client, Background.NEVER, "a", "b");
        until(() -> server.calls("Lock").size() == 2);
        for (var call : calls) {
            call.cancel(false);
        }
        until(() -> client.cluster.current().waits.threads() == 0);
        equal(0, client.cluster.current().batchedWaits.open.get());
    }

    private static RaftLock connected(FakeServer server) throws InterruptedException {
        var client = server.client();
        client.get("the address is known now");
        return client;
    }

    private static List<CompletableFuture<Call.Answer>> together(
            RaftLock client, long waitEnd, String... names) {
        return together(
                client,
                waitEnd,
                List.of(names).stream().map(name -> lease(client, name, 30_000)).toList());
    }

    /**
     * Starts a Lock call for each lease. Holding the batcher's monitor puts all of them into one
     * Batch call, in order.
     */
    private static List<CompletableFuture<Call.Answer>> together(
            RaftLock client, long waitEnd, List<Lease> leases) {
        var server = client.cluster.current();
        var calls =
                leases.stream()
                        .map(lease -> new LockCall(client.cluster, lease, Map.of(), null, waitEnd))
                        .toList();
        synchronized (waitEnd == 0 ? server.batchedTries : server.batchedWaits) {
            return calls.stream().map(call -> call.start(Background.NEVER)).toList();
        }
    }

    private static List<List<Json>> batches(FakeServer server) {
        return server.calls("Batch").stream().map(call -> call.get("operations").items()).toList();
    }

    private static boolean isFor(Json request, String name) {
        return request.text("resourceId").equals(name);
    }
}
