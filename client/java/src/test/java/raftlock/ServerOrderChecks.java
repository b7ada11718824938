package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.until;
import static raftlock.FakeServer.NO_LEADER;
import static raftlock.FakeServer.YES;
import static raftlock.FakeServer.never;

import java.net.InetSocketAddress;
import java.net.Socket;
import java.util.ArrayDeque;
import java.util.List;
import java.util.Queue;

/**
 * Pins the order in which a call tries the servers A, B and C. Go and JavaScript have the same six
 * cases, in server_order_test.go and server-order.test.mjs. Change them together.
 */
final class ServerOrderChecks {
    private static final String QUEUE_BUSY =
            "{'code':'unavailable','details':[{'debug':{'reason':'QUEUE_BUSY'}}]}";
    private static final String RATE_LIMITED =
            "{'code':'resource_exhausted','details':[{'debug':{'reason':'RATE_LIMITED'}}]}";

    /** Stands for a response that never comes. */
    private static final String NEVER = "never";

    /**
     * Scripts the responses to Lock attempts, whichever server gets them, and records their order.
     * Once the responses are used up, every attempt succeeds.
     */
    private static final class Attempts {
        final FakeServer a;
        final FakeServer b = new FakeServer();
        final FakeServer c = new FakeServer();

        private final Queue<String> responses;
        private String order = "";

        Attempts(FakeServer a, String... responses) throws Exception {
            this.a = a;
            this.responses = new ArrayDeque<>(List.of(responses));
            a.on("Lock", (request, count) -> respond("A"));
            b.on("Lock", (request, count) -> respond("B"));
            c.on("Lock", (request, count) -> respond("C"));
        }

        RaftLock client() {
            return resolvedClient(a.endpoint(), b.endpoint(), c.endpoint());
        }

        /** Acquires a lock, and returns the servers that got an attempt, in order. */
        String ofLock(RaftLock client) throws Exception {
            client.lock("a").acquire().close();
            synchronized (this) {
                var seen = order;
                order = "";
                return seen;
            }
        }

        synchronized boolean hasAny() {
            return !order.isEmpty();
        }

        private String respond(String server) throws InterruptedException {
            String response;
            synchronized (this) {
                order += server;
                response = responses.isEmpty() ? YES : responses.remove();
            }
            return response.equals(NEVER) ? never() : response;
        }
    }

    private ServerOrderChecks() {}

    /**
     * The clients differ in how long they skip A, and all are right. Go and JavaScript skip it for
     * a second. Java skips it until it responds to a probe.
     */
    static void orderWhenAServerIsFrozen(FakeServer server) throws Exception {
        var attempts = new Attempts(server, NEVER, NO_LEADER, NO_LEADER, NO_LEADER, NO_LEADER);
        server.on("GetLock", (request, count) -> never());
        var client = attempts.client();

        var call = Checks.spawn(() -> equal("ABCBCB", attempts.ofLock(client)));
        until(attempts::hasAny);
        letProbeTimeOut(client.cluster);
        call.get();
        equal("B", attempts.ofLock(client));
    }

    static void orderWhenAServerIsRefusingConnections(FakeServer server) throws Exception {
        var attempts = new Attempts(server, NO_LEADER, NO_LEADER);
        // A bound socket refuses connections, and no other test can listen on its port.
        try (var refusing = new Socket()) {
            refusing.bind(new InetSocketAddress("127.0.0.1", 0));
            var first = "127.0.0.1:" + refusing.getLocalPort();
            var client = resolvedClient(first, attempts.b.endpoint(), attempts.c.endpoint());

            equal("BCB", attempts.ofLock(client));
            equal("B", attempts.ofLock(client));
        }
    }

    static void orderWhenAServerIsWithoutALeader(FakeServer server) throws Exception {
        var attempts = new Attempts(server, NO_LEADER, NO_LEADER, NO_LEADER, NO_LEADER);
        var client = attempts.client();

        equal("ABCAB", attempts.ofLock(client));
        equal("B", attempts.ofLock(client));
    }

    /** Only the rejected call moves on. It does not return to A early when B fails. */
    static void orderWhenAServerIsQueueBusy(FakeServer server) throws Exception {
        var attempts = new Attempts(server, QUEUE_BUSY, NO_LEADER, QUEUE_BUSY, QUEUE_BUSY);
        var client = attempts.client();

        equal("ABCAB", attempts.ofLock(client));
        equal("A", attempts.ofLock(client));
    }

    static void orderWhenAServerIsRateLimited(FakeServer server) throws Exception {
        var attempts = new Attempts(server, RATE_LIMITED, RATE_LIMITED);
        var client = attempts.client();

        equal("AAA", attempts.ofLock(client));
        equal("A", attempts.ofLock(client));
    }

    /** A's error tells the client its cluster ID, so B's grant does not count. */
    static void orderWhenAServerIsOfAnotherCluster(FakeServer server) throws Exception {
        var attempts = new Attempts(server, NO_LEADER, YES);
        attempts.b.cluster = "theirs";
        var client = attempts.client();

        equal("ABC", attempts.ofLock(client));
        equal("C", attempts.ofLock(client));
    }

    /** A client without timeouts that knows its addresses: a call would skip a slow lookup. */
    static RaftLock resolvedClient(String... endpoints) {
        var client = Checks.patient(RaftLock.builder().endpoints(endpoints));
        client.cluster.lookUpOnce();
        until(() -> client.cluster.servers().stream().allMatch(server -> server.address != null));
        return client;
    }

    /**
     * Turns the timeouts on for one probe of the current server. The failover needs the cluster's
     * monitor, so they are off again before another server is tried.
     */
    private static void letProbeTimeOut(Cluster cluster) {
        var health = cluster.current().health;
        synchronized (cluster) {
            cluster.silenceMin = 0;
            health.recheck("a");
            until(health::isSilent);
            cluster.silenceMin = cluster.attemptTimeoutMin;
        }
    }
}
