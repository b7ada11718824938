package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.fails;
import static raftlock.Checks.lease;
import static raftlock.Checks.spawn;
import static raftlock.Checks.until;
import static raftlock.FakeServer.NO_LEADER;
import static raftlock.FakeServer.YES;
import static raftlock.FakeServer.never;

import static java.nio.charset.StandardCharsets.UTF_8;

import raftlock.RaftLockException.Kind;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.UnknownHostException;
import java.nio.channels.SocketChannel;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.IntStream;

/** DNS, dialing, load balancers and HTTP. */
final class ConnectChecks {
    private static final Duration TIMEOUT = Duration.ofSeconds(8);

    /** A delay longer than the connect timeout, as when a resolver's first name server is dead. */
    private static final long SLOW = TIMEOUT.toMillis() + 300;

    private ConnectChecks() {}

    static void aSlowLookupIsSharedAndIsNotSilence(FakeServer server) throws Exception {
        var lookups = new AtomicInteger();
        var client =
                RaftLock.builder()
                        .endpoints("n1:" + server.port())
                        .resolver(
                                host -> {
                                    lookups.incrementAndGet();
                                    new CompletableFuture<Void>()
                                            .completeOnTimeout(null, SLOW, TimeUnit.MILLISECONDS)
                                            .join();
                                    return loopback();
                                })
                        .connectTimeout(TIMEOUT)
                        .build();
        var calls =
                List.of(
                        spawn(() -> client.get("a")),
                        spawn(() -> client.lock("b").tryAcquire().orElseThrow().close()),
                        spawn(
                                () ->
                                        client.lock("c", "d")
                                                .waitAtMost(Duration.ofSeconds(60))
                                                .acquire()
                                                .close()),
                        spawn(() -> client.lock("e").lead(Guard::check)),
                        spawn(() -> client.lock("f").acquire().close()));
        for (var call : calls) {
            call.get();
        }
        equal(true, lookups.get() <= 2); // On a slow machine, a timeout refreshes the name.
    }

    static void aLookupThatHangsDoesNotHoldUpOtherEndpoints(FakeServer server) throws Exception {
        RaftLock.builder()
                .endpoints("n1:" + server.port(), "n2:" + server.port())
                .resolver(
                        host ->
                                host.equals("n1")
                                        ? new CompletableFuture<InetAddress[]>().join()
                                        : loopback())
                .build()
                .lock("a")
                .acquire()
                .close();
    }

    static void failoverWorksAfterDnsHasDied(FakeServer server) throws Exception {
        var other = new FakeServer();
        // A slow first response would make the client resolve the second name anyway.
        server.client().get("a");
        var resolved = ConcurrentHashMap.<String>newKeySet();
        var isDead = new AtomicBoolean();
        var client =
                RaftLock.builder()
                        .endpoints("n1:" + server.port(), "n2:" + other.port())
                        .resolver(
                                host -> {
                                    if (isDead.get()) {
                                        throw new UnknownHostException(host);
                                    }
                                    resolved.add(host);
                                    return loopback();
                                })
                        .connectTimeout(TIMEOUT)
                        .build();
        client.get("a");
        until(() -> resolved.size() == 2);
        isDead.set(true);
        server.on("Lock", (request, count) -> NO_LEADER);
        // Long enough for a refresh to fail.
        other.on("Lock", (request, count) -> count < 12 ? NO_LEADER : YES);
        client.lock("a").acquire().close();
    }

    static void aNameThatDoesNotExistIsReported(FakeServer server) throws Exception {
        var client =
                RaftLock.builder()
                        .endpoints("n1:" + server.port())
                        .resolver(
                                host -> {
                                    throw new UnknownHostException(host);
                                })
                        .build();
        fails(Kind.UNAVAILABLE, "UnknownHostException: n1", () -> client.lock("a").acquire());
    }

    /** A listener with a full backlog drops each SYN, as a machine that is switched off does. */
    static void aBlackHoleIsLeftAndNotDialledAgain(FakeServer server) throws Exception {
        var plugs = new ArrayList<SocketChannel>();
        try (var hole = new ServerSocket(0, 1, loopback()[0])) {
            while (plugs.size() < 4) {
                var plug = SocketChannel.open();
                plugs.add(plug);
                plug.configureBlocking(false);
                plug.connect(hole.getLocalSocketAddress());
            }
            var client =
                    RaftLock.builder()
                            .endpoints("127.0.0.1:" + hole.getLocalPort(), server.endpoint())
                            .build();
            client.lock("a").acquire().close();
            // A dial that merely fails would not cause this.
            equal(true, client.cluster.servers().get(0).health.isSilent());
            // A slow response can cause another failover.
            while (client.cluster.current().endpoint.port() != server.port()) {
                client.get("a");
            }
        } finally {
            for (var plug : plugs) {
                plug.close();
            }
        }
    }

    /**
     * Holding the monitor stalls the first handshake, as class loading does in a JVM that is short
     * of CPU.
     */
    static void slowLocalWorkIsNotSilence(FakeServer unused) throws Exception {
        var settings = Checks.withTls();
        try (var server = RaftLockTestServer.start(settings)) {
            int port = Checks.port(server);
            var builder =
                    RaftLock.builder()
                            .tls(settings.clientTls)
                            .connectTimeout(TIMEOUT)
                            .resolver(host -> loopback());
            var stranger = builder.endpoints("n2:" + port).build();
            var rejected =
                    spawn(
                            () ->
                                    fails(
                                            Kind.UNAVAILABLE,
                                            "not valid for n2",
                                            () -> stranger.get("a")));
            var client = builder.endpoints("n1:" + port).build();
            Future<?> call;
            synchronized (client.cluster.credentials.tls()) {
                call = spawn(() -> client.lock("a").tryAcquire().orElseThrow().close());
                Thread.sleep(SLOW);
            }
            call.get();
            rejected.get();
            checkOwnContext(settings.clientTls, port);
        }
    }

    /**
     * The JDK alone would accept the name n2, because the certificate has the address that it
     * resolves to.
     */
    private static void checkOwnContext(Path certs, int port) throws Exception {
        var context = Tls.read(certs, null).context(new Endpoint("any", 1), null);
        var builder = RaftLock.builder().tlsContext(context).resolver(host -> loopback());
        Checks.patient(builder.endpoints("n1:" + port)).get("a");
        var stranger =
                builder.endpoints("n2:" + port).connectTimeout(Duration.ofSeconds(2)).build();
        fails(Kind.UNAVAILABLE, "n2", () -> stranger.get("a"));
    }

    static void behindOneAddressAllCallsLeaveAPartitionedServer(FakeServer server)
            throws Exception {
        var balancer = new Balancer(server);
        var client = Checks.patient(balancer.builder());
        client.get("a");
        client.lock("b").acquire().close();
        var guard = client.lock("a").ttl(Checks.SHORT_TTL).acquire();
        var healthy = new FakeServer();
        healthy.on("Watch", (request, count) -> "{'revision':'1','locks':[{'queueLength':3}]}\n");
        balancer.target = healthy;
        for (var method : List.of("Lock", "Renew", "Unlock", "GetLock", "Watch")) {
            server.on(method, (request, count) -> NO_LEADER);
        }
        client.get("a");
        client.lock("b").acquire().close();
        try (var watch = client.watch("a")) {
            equal(3, watch.next().waiters());
        }
        until(() -> !healthy.calls("Renew").isEmpty());
        guard.close();
        equal(List.of("b", "a"), healthy.seen("Unlock", "resourceId"));
    }

    static void theOldConnectionIsUsedWhileNewOnesAreRejected(FakeServer server) throws Exception {
        var balancer = new Balancer(server);
        var client = Checks.patient(balancer.builder());
        client.lock("a").acquire().close();
        int before = server.calls("Lock").size();
        balancer.target = null;
        server.on("Lock", (request, count) -> count < before + 4 ? NO_LEADER : YES);
        client.lock("a").acquire().close();
    }

    static void reconnectsArePacedInAnOutage(FakeServer server) throws Exception {
        var balancer = new Balancer(server);
        server.on("Lock", (request, count) -> NO_LEADER);
        long began = Background.now();
        try (var client = Checks.patient(balancer.builder())) {
            for (int wait = 0; wait < 20; wait++) {
                spawn(() -> client.lock("a").acquire());
            }
            until(() -> server.calls("Lock").size() > 200);
            equal(true, balancer.accepted.get() < 30 + (Background.now() - began) / 50);
        }
    }

    /** The idle connections are dead, as if a NAT gateway had dropped them, but probes succeed. */
    static void oneTimeoutClosesAllIdleConnections(FakeServer server) throws Exception {
        var balancer = new Balancer(server);
        var client = balancer.builder().build();
        server.on(
                "Renew",
                (request, count) -> {
                    until(() -> server.calls("Renew").size() >= 10);
                    return YES;
                });
        var calls =
                IntStream.range(0, 10)
                        .mapToObj(
                                number ->
                                        lease(client, "a", 30_000)
                                                .renewCall()
                                                .start(Background.NEVER))
                        .toList();
        for (var call : calls) {
            call.get();
        }
        balancer.target = new FakeServer();
        server.on("Renew", (request, count) -> never());
        lease(client, "a", 30_000).renewCall().start(Background.now() + 9_000).get();
    }

    static void connectionsAreReusedReplacedAndClosed(FakeServer server) throws Exception {
        var balancer = new Balancer(server);
        try (var client = Checks.patient(balancer.builder())) {
            for (int call = 0; call < 20; call++) {
                client.get("a");
            }
            equal(true, balancer.accepted.get() < 10);
            for (var socket : balancer.open) {
                socket.close();
            }
            client.get("a");
        }
        until(balancer.open::isEmpty);
    }

    static void responsesAreParsedAsProxiesSendThem(FakeServer unused) throws Exception {
        var head = "HTTP/1.1 200 OK\r\nRaftLock-Cluster-Id: c\r\n";
        Map.of(
                        "HTTP/1.1 100 Continue\r\n\r\n" + head + "Content-Length: 2\r\n\r\n{}",
                                true,
                        head
                                        + "transfer-encoding: chunked\r\n\r\n1;x=y\r\n{\r\n1\r\n}\r\n0\r\ntrailer: z\r\n\r\n",
                                true,
                        head + "content-length: 2\r\nConnection: Close\r\n\r\n{}", false,
                        head + "\r\n{}", false)
                .forEach(
                        (text, keepsAlive) ->
                                equal(
                                        List.of(new Response(200, "c", "{}"), keepsAlive),
                                        parse(text, null)));
        var lines = new ArrayList<Response>();
        parse(
                head + "transfer-encoding: chunked\r\n\r\n3\r\na\nb\r\n3\r\nc\n\n\r\n0\r\n\r\n",
                lines);
        equal(List.of("a", "bc", ""), lines.stream().map(Response::text).toList());
    }

    static void wrongResponsesAreErrors(FakeServer unused) throws Exception {
        var head = "HTTP/1.1 200 OK\r\n";
        Map.of(
                        "\u0015\u0003\u0003",
                        "server requires TLS",
                        "\u0000\u0000\u0012",
                        "client port",
                        head + "content-length: 3\r\n\r\n{}",
                        "in the middle",
                        head + "content-length: -1\r\n\r\n",
                        "not valid",
                        head + "transfer-encoding: chunked\r\n\r\n1\r\n{}\r\n",
                        "wrong size",
                        head + "a: b\r\n".repeat(20_000),
                        "headers",
                        head + "\r\n" + "x".repeat(5 << 20),
                        "too large")
                .forEach(
                        (text, words) -> equal(true, parse(text, null).toString().contains(words)));
    }

    /** The response and whether its connection stays open, or the error. */
    private static Object parse(String text, List<Response> lines) {
        var reader = new ResponseReader(new ByteArrayInputStream(text.getBytes(UTF_8)));
        try {
            return List.of(reader.read(lines == null ? null : lines::add), reader.keepsAlive());
        } catch (IOException error) {
            return error;
        }
    }

    private static InetAddress[] loopback() throws UnknownHostException {
        return InetAddress.getAllByName("127.0.0.1");
    }
}
