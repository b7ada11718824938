package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.fails;
import static raftlock.Checks.patient;

import raftlock.RaftLockException.Kind;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.util.List;

/** IPv6 endpoints, and DNS names that resolve to IPv6 addresses, with real servers. */
final class Ipv6Checks {
    private Ipv6Checks() {}

    static void ipv6EndpointsAreParsed(FakeServer unused) throws Exception {
        for (var text : List.of("[::1]:1", "[0:0:0:0:0:0:0:1]:1")) {
            equal(true, Endpoint.parse(text, false).get(0).isThisMachine());
        }
        for (var text : List.of("[::]:1", "[1::1]:1", "[fe80::1%enP1]:1", "[fe80::1%br-0]:1")) {
            equal(text, Endpoint.parse(text, false).get(0).toString());
            fails(
                    Kind.INVALID,
                    "auth token requires TLS",
                    RaftLock.builder().endpoints(text).authToken("secret")::build);
        }
        for (var text : List.of("::1", "::1:1", "[::1]", "[n1]:1")) {
            fails(Kind.INVALID, "[IPv6 address]:port", () -> Endpoint.parse(text, false));
        }
    }

    static void aServerOnIpv6IsReachedWithoutTls(FakeServer unused) throws Exception {
        if (hasIpv6()) {
            reachOnIpv6(new RaftLockTestServer.Settings());
        }
    }

    static void aServerOnIpv6IsReachedWithTls(FakeServer unused) throws Exception {
        if (hasIpv6()) {
            reachOnIpv6(Checks.withTls());
        }
    }

    static void aServerOnIpv4IsReachedByANameWithBothFamilies(FakeServer server) throws Exception {
        patient(named(server.port(), "::1", "127.0.0.1"))
                .lock("a")
                .tryAcquire()
                .orElseThrow()
                .close();
    }

    private static void reachOnIpv6(RaftLockTestServer.Settings settings) throws Exception {
        // Nothing can listen on a multicast address, so this simulates 127.0.0.1 on a host without
        // IPv4.
        settings.loopbacks = List.of("[ff02::1]", settings.loopbacks.get(1));
        try (var server = RaftLockTestServer.start(settings)) {
            int port = Checks.port(server);
            equal("[::1]:" + port, server.endpoint());
            var byAddress = RaftLock.builder().endpoints(server.endpoint());
            for (var builder :
                    List.of(byAddress, named(port, "::1"), named(port, "127.0.0.1", "::1"))) {
                try (var client =
                        patient(
                                settings.clientTls == null
                                        ? builder
                                        : builder.tls(settings.clientTls))) {
                    client.lock("a").run(Guard::check);
                }
            }
        }
    }

    /** A builder for the endpoint n1, which resolves to these addresses. */
    private static RaftLock.Builder named(int port, String... addresses) throws IOException {
        var resolved = new InetAddress[addresses.length];
        for (int at = 0; at < addresses.length; at++) {
            resolved[at] = InetAddress.getByName(addresses[at]);
        }
        return RaftLock.builder().endpoints("n1:" + port).resolver(host -> resolved);
    }

    /** In CI, a host without IPv6 is a failure. */
    private static boolean hasIpv6() throws IOException {
        try {
            new ServerSocket(0, 1, InetAddress.getByName("::1")).close();
            return true;
        } catch (IOException missing) {
            if ("true".equals(System.getenv("CI"))) {
                throw missing;
            }
            System.out.println("skipped a test, because this host has no IPv6 loopback");
            return false;
        }
    }
}
