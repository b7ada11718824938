package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.fails;
import static raftlock.FakeServer.NO;
import static raftlock.FakeServer.never;

import raftlock.RaftLockException.Kind;

import java.util.List;
import java.util.concurrent.CountDownLatch;

/** Listing, checking, revoking and watching other clients' locks. */
final class QueryChecks {
    private QueryChecks() {}

    static void aListHasAllPages(FakeServer server) throws Exception {
        server.on(
                "ListLocks",
                (request, count) ->
                        request.text("pageToken").isEmpty()
                                ? "{'locks':[{'resourceId':'job/a'}],'nextPageToken':'next'}"
                                : "{'locks':[{'resourceId':'job/b'}]}");
        equal(
                List.of("job/a", "job/b"),
                server.client().list("job/").stream().map(LockSummary::name).toList());
    }

    static void aDoneMarkIsNotHeldAndARevocationNamesItsGrant(FakeServer server) throws Exception {
        server.on(
                "GetLock",
                (request, count) ->
                        "{'holders':[{'fencingToken':'7'},{'fencingToken':'8','done':true}]}");
        var client = server.client();
        equal(
                List.of(true, false, false),
                List.of(client.holds("a", 7), client.holds("a", 8), client.holds("a", 0)));
        server.on(
                "Revoke",
                (request, count) -> request.number("fencingToken") == 7 ? FakeServer.YES : NO);
        equal(
                List.of(true, false),
                List.of(client.revoke("a", 7, "stuck"), client.revoke("a", 8, "stuck")));
    }

    static void aPrefixWatchReportsWhatDisappearedDuringAReconnect(FakeServer server)
            throws Exception {
        var hasRead = new CountDownLatch(1);
        server.on(
                "Watch",
                (request, count) -> {
                    if (count == 1) {
                        return "{'locks':[" + held("a") + "," + held("b") + "],'complete':true}\n";
                    }
                    hasRead.await();
                    return count == 2
                            ? "{'locks':["
                                    + held("c")
                                    + "]}\n{'locks':["
                                    + held("b")
                                    + "],'complete':true}\n"
                            : never();
                });
        try (var watch = server.client().watchAll("")) {
            equal(List.of("a 1", "b 1"), List.of(next(watch), next(watch)));
            hasRead.countDown();
            equal(List.of("c 1", "a 0"), List.of(next(watch), next(watch)));
        }
    }

    static void aRejectedPrefixWatchFails(FakeServer server) throws Exception {
        server.on("Watch", (request, count) -> "{'code':'permission_denied','message':'because'}");
        fails(Kind.DENIED, "because", server.client().watchAll("")::next);
    }

    static void aSurplusWatchFails(FakeServer server) throws Exception {
        server.on("Watch", (request, count) -> "{'locks':[{}]}\n" + FakeServer.STAY_OPEN);
        try (var client = server.client()) {
            for (int count = 0; count < 1_024; count++) {
                client.watch("a").next();
            }

            // A queued attempt is checked at this interval.
            client.cluster.silenceMin = 3_000;
            fails(Kind.LIMIT, "1024 per server; use watchAll", client.watch("a")::next);
            equal(List.of(), client.get("a").holders());
        }
    }

    private static String held(String name) {
        return "{'resourceId':'" + name + "','holderCount':1,'holders':[{'fencingToken':'7'}]}";
    }

    private static String next(PrefixWatch watch) throws InterruptedException {
        var change = watch.next();
        return change.name() + " " + change.state().holderCount();
    }
}
