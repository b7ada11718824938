package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.until;
import static raftlock.FakeServer.NO_LEADER;
import static raftlock.FakeServer.STAY_OPEN;

import java.net.InetAddress;
import java.net.UnknownHostException;
import java.util.concurrent.CompletableFuture;

/** Where watches open after the client has moved to the leader. */
final class LeaderChecks {
    private LeaderChecks() {}

    static void newWatchesStayOnTheEarlierServer(FakeServer server) throws Exception {
        var client = movedClient(server);

        equal("A", watched(client));
        try (var watch = client.watchAll("")) {
            equal("A", watch.next().state().holders().get(0).owner());
        }
        equal(2, currentIndex(client));
    }

    static void watchesFailOverWithoutMovingOtherCalls(FakeServer server) throws Exception {
        var client = movedClient(server);

        server.on("Watch", (request, count) -> NO_LEADER);
        equal("B", watched(client));
        named(server, "A");
        equal("B", watched(client));
        equal(2, currentIndex(client));
    }

    static void newWatchesLeaveAServerThatBecomesTheLeader(FakeServer server) throws Exception {
        var client = movedClient(server);

        moveTo(client, 1);
        equal("A", watched(client));
        moveTo(client, 0);
        equal("B", watched(client));
    }

    /** The watch fails over to a server whose lookup hangs, so the next one connects first. */
    static void aWatchThatSkipsASlowServerMovesNoOtherCalls(FakeServer server) throws Exception {
        var third = named(new FakeServer(), "C");
        var leader = named(new FakeServer(), "D");
        var testEnd = new CompletableFuture<Void>();
        String[] endpoints = {server.endpoint(), "slow:1", third.endpoint(), leader.endpoint()};
        var builder =
                RaftLock.builder()
                        .endpoints(endpoints)
                        .resolver(
                                host -> {
                                    if (host.equals("slow")) {
                                        testEnd.join();
                                        throw new UnknownHostException(host);
                                    }
                                    return InetAddress.getAllByName(host);
                                });
        var client = Checks.patient(builder);
        client.cluster.lookUpOnce();
        until(() -> client.cluster.servers().stream().filter(s -> s.address == null).count() == 1);
        client.get("a");
        moveTo(client, 3);

        server.on("Watch", (request, count) -> NO_LEADER);
        equal("C", watched(client));
        equal(3, currentIndex(client));
        testEnd.complete(null);
    }

    /** A client of the servers A, B and C that has started on A, and has moved to C. */
    private static RaftLock movedClient(FakeServer first) throws Exception {
        var client =
                ServerOrderChecks.resolvedClient(
                        named(first, "A").endpoint(),
                        named(new FakeServer(), "B").endpoint(),
                        named(new FakeServer(), "C").endpoint());
        client.get("a"); // A move needs the cluster ID.
        moveTo(client, 2);
        return client;
    }

    /** Makes the server's watches report its name as the holder. */
    private static FakeServer named(FakeServer server, String name) {
        var lock = "{'resourceId':'a','holderCount':1,'holders':[{'owner':'" + name + "'}]}";
        server.on("Watch", (request, count) -> "{'locks':[" + lock + "]}\n" + STAY_OPEN);
        return server;
    }

    private static void moveTo(RaftLock client, int leader) {
        var cluster = client.cluster;
        equal(true, cluster.moveToLeader(cluster.current(), cluster.servers().get(leader), "ours"));
    }

    private static int currentIndex(RaftLock client) {
        return client.cluster.servers().indexOf(client.cluster.current());
    }

    /** Opens a watch, and returns the name of the server that serves it. */
    private static String watched(RaftLock client) throws InterruptedException {
        try (var watch = client.watch("a")) {
            return watch.next().holders().get(0).owner();
        }
    }
}
