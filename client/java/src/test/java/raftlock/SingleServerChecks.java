package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.fails;
import static raftlock.Checks.spawn;
import static raftlock.Checks.until;
import static raftlock.FakeServer.never;

import raftlock.RaftLockException.Kind;

import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Future;

/** Endpoints that include a server that is alone in its cluster. */
final class SingleServerChecks {
    private SingleServerChecks() {}

    static void serversOfSeparateClustersGrantNothing(FakeServer server) throws Exception {
        var other = alone(new FakeServer(), "y");
        var client = RaftLock.create(alone(server, "x").endpoint(), other.endpoint());
        other.on("GetLock", (request, count) -> FakeServer.NO_LEADER);
        client.cluster.silenceMin = Checks.LIMIT_SECONDS * 1_000;

        var message = fails(Kind.UNAVAILABLE, "--seeds", client.lock("a")::acquire).getMessage();
        equal(
                true,
                message.contains(
                        "is alone in cluster x, but "
                                + other.endpoint()
                                + " belongs to cluster y;"));
        equal(
                true,
                message.contains(
                        "is alone in cluster y, but "
                                + server.endpoint()
                                + " belongs to cluster x;"));
        for (var each : List.of(server, other)) {
            equal(List.of(), each.calls("Lock"));
            equal(1, each.calls("GetLock").size());
        }
    }

    static void aProbeOfALoneServerDoesNotMakeAWaitEndless(FakeServer server) throws Exception {
        var client =
                ServerOrderChecks.resolvedClient(
                        alone(server, "x").endpoint(), new FakeServer().endpoint());
        var health = client.cluster.current().health;
        health.recheck("a");
        until(() -> !health.suspectSince(0));
        equal(false, client.cluster.wasReached);
    }

    static void aLoneServerIsSkippedForARealCluster(FakeServer server) throws Exception {
        var member = new FakeServer();
        var client =
                Checks.patient(
                        RaftLock.builder()
                                .endpoints(alone(server, "x").endpoint(), "member:" + member.port())
                                .resolver(
                                        host -> {
                                            if (host.equals("member")) {
                                                until(
                                                        () ->
                                                                server.requestsWithHeader.get() > 0
                                                                        || !server.calls("Lock")
                                                                                .isEmpty());
                                            }
                                            return InetAddress.getAllByName("127.0.0.1");
                                        }));
        client.lock("a").run(Guard::check);
        equal(List.of(), server.calls("Lock"));
        equal(1, member.calls("Lock").size());
    }

    static void oneServerUnderTwoAddressesIsSurveyedOnce(FakeServer server) throws Exception {
        var alias = alone(new FakeServer(), "x");
        var client =
                ServerOrderChecks.resolvedClient(alone(server, "x").endpoint(), alias.endpoint());
        var calls = new ArrayList<Future<?>>();
        for (var name : List.of("a", "b", "c", "d")) {
            calls.add(spawn(() -> client.lock(name).tryAcquire().orElseThrow().close()));
        }
        for (var call : calls) {
            call.get();
        }

        equal(4, server.calls("Lock").size());
        equal(1, alias.calls("GetLock").size());
        equal(List.of(), alias.calls("Lock"));
    }

    static void aLoneServerIsUsedIfTheOthersAreDown(FakeServer server) throws Exception {
        var frozen = new FakeServer();
        frozen.on("GetLock", (request, count) -> never());
        frozen.on("Lock", (request, count) -> never());
        try (var refusing = new Socket()) {
            refusing.bind(new InetSocketAddress("127.0.0.1", 0));
            var client =
                    RaftLock.create(
                            alone(server, "x").endpoint(),
                            frozen.endpoint(),
                            "127.0.0.1:" + refusing.getLocalPort());
            client.lock("a").run(Guard::check);
        }
        equal(List.of("a"), server.seen("Unlock", "resourceId"));
    }

    static void aWatchIsRepeatedOnALoneServer(FakeServer server) throws Exception {
        var alias = alone(new FakeServer(), "x");
        server.on("Watch", (request, count) -> never());
        try (var client =
                ServerOrderChecks.resolvedClient(alone(server, "x").endpoint(), alias.endpoint())) {
            client.watch("a");
            until(() -> !server.calls("Watch").isEmpty());
            equal(1, server.requestsWithHeader.get());
        }
    }

    static void aRealClusterAndASingleAddressNeedNoSurvey(FakeServer server) throws Exception {
        var other = new FakeServer();
        var client = ServerOrderChecks.resolvedClient(server.endpoint(), other.endpoint());
        client.get("a");
        client.lock("a").run(Guard::check);
        equal(1, server.requestsWithHeader.get());
        equal(List.of(), other.calls("GetLock"));

        alone(other, "x").client().lock("a").run(Guard::check);
        equal(0, other.requestsWithHeader.get());
    }

    private static FakeServer alone(FakeServer server, String cluster) {
        server.cluster = cluster;
        server.isAlone = true;
        return server;
    }
}
