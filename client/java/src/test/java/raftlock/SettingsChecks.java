package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.fails;
import static raftlock.Checks.until;
import static raftlock.FakeServer.NO;

import raftlock.RaftLockException.Kind;

import java.net.InetAddress;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.FutureTask;

import javax.net.ssl.SSLException;

/** Validation of client and lock options, and reloading of credential files. */
final class SettingsChecks {
    private SettingsChecks() {}

    static void endpoints(FakeServer server) throws Exception {
        equal(
                "[n_1:1, [::1]:2]",
                Endpoint.parse(" HTTP://n_1:1/ ,[::1]:2,,n_1:1\r\n", false).toString());
        for (var wrong :
                List.of("", "n1", "n1:0", "n1:70000", "n1:1/path", "u:p@n1:1", "n1:1 n2:1")) {
            fails(Kind.INVALID, "host:port", () -> Endpoint.parse(wrong, false));
        }
        fails(Kind.INVALID, "ca.crt", () -> RaftLock.create("https://" + server.endpoint()));
        fails(
                Kind.INVALID,
                "uses http://",
                () -> Endpoint.parse("http://" + server.endpoint(), true));
        equal(false, new Endpoint("127.0.0.1.invalid", 1).isThisMachine());
        // The same server, at an address that the client does not recognize as loopback.
        var mapped = server.endpoint().replace("127.0.0.1", "[::ffff:127.0.0.1]");
        fails(
                Kind.INVALID,
                "auth token requires TLS",
                RaftLock.builder().endpoints(mapped).authToken("secret")::build);
    }

    static void wrongOptionsAskNoServer(FakeServer server) throws Exception {
        var client = server.client();
        fails(Kind.INVALID, "duplicate", () -> client.lock("a", "a"));
        fails(Kind.INVALID, "1 to 64", client::lock);
        fails(Kind.INVALID, "TTL", () -> client.lock("a").ttl(Duration.ofMillis(30)));
        fails(Kind.INVALID, "permits", () -> client.lock("a").permits(3, 2));
        fails(
                Kind.INVALID,
                "keep",
                () -> client.lock("a").once(Duration.ofDays(367), Guard::check));
        fails(
                Kind.INVALID,
                "exclusive",
                () -> client.lock("a").shared().once(Duration.ofDays(1), Guard::check));
        equal(List.of(), server.calls("Lock"));
    }

    /**
     * A server would close the connection in the middle of a huge request, which looks like an
     * outage.
     */
    static void oversizedTextAsksNoServer(FakeServer server) throws Exception {
        var client = server.client();
        var huge = "x".repeat(8 << 20);
        var guard = client.lock("n".repeat(512)).metadata(Map.of("k", "v".repeat(4_095))).acquire();
        fails(
                Kind.INVALID,
                "metadata must be at most 4096 bytes, got 8388609",
                client.lock("a").metadata(Map.of("k", huge))::acquire);
        fails(Kind.INVALID, "got 4097", () -> guard.annotate(Map.of("k", "\u00e4".repeat(2_048))));
        fails(Kind.INVALID, "reason", () -> client.revoke("a", 1, huge));
        for (var use :
                List.<Checks.Action>of(
                        client.lock("a", huge)::acquire,
                        () -> client.get(huge),
                        () -> client.holds(huge, 1),
                        () -> client.revoke(huge, 1, ""),
                        () -> client.watch(huge),
                        () -> client.list(huge),
                        () -> client.watchAll(huge))) {
            fails(Kind.INVALID, "at most 512 bytes", use);
        }
        equal(1, server.calls("Lock").size());
        guard.close();
    }

    static void anAuthTokenMayHave15KiB(FakeServer server) throws Exception {
        var token = "x".repeat(15 << 10);
        var builder = RaftLock.builder().endpoints(server.endpoint());
        Checks.patient(builder.authToken(token)).get("a");
        equal(true, server.authorization.equals("Bearer " + token));
        fails(Kind.INVALID, "is too long: 15361 bytes", builder.authToken(token + "x")::build);
    }

    static void aTryDoesNotWaitAndNamesStayWhole(FakeServer server) throws Exception {
        var name = "\"\\\n\u00e4\ud83d\udd12\ud83d";
        server.on("Lock", (request, count) -> NO);
        equal(Optional.empty(), server.client().lock(name).tryAcquire());
        equal(List.of(name), server.seen("Lock", "resourceId"));
        equal(List.of(""), server.seen("Lock", "waitMs"));
    }

    static void theTokenFileIsReadAgain(FakeServer server) throws Exception {
        var file = Files.writeString(Files.createTempFile("token", ""), "\uFEFFfirst\r\n");
        var builder =
                RaftLock.builder()
                        .environment(
                                Map.of(
                                        "RAFTLOCK_ENDPOINTS",
                                        server.endpoint(),
                                        "RAFTLOCK_TLS",
                                        "",
                                        "RAFTLOCK_AUTH_TOKEN",
                                        "other",
                                        "RAFTLOCK_AUTH_TOKEN_FILE",
                                        file.toString()));
        var client = Checks.patient(builder);
        client.get("a");
        equal("Bearer first", server.authorization);
        for (var text : List.of("second", "")) {
            Files.writeString(file, text);
            long began = Background.now();
            client.get("a"); // Waits for the file, unless reading it is slow.
            equal(
                    true,
                    server.authorization.equals("Bearer second")
                            || Background.now() - began >= 250);
            while (!server.authorization.equals("Bearer second")) {
                client.get("a");
            }
        }
        equal(
                false,
                fails(Kind.INVALID, "without spaces", builder.authToken("secret\nword")::build)
                        .toString()
                        .contains("secret"));
    }

    static void errorsNameATokenFileThatCannotBeReloaded(FakeServer server) throws Exception {
        var rejected = "{'code':'unauthenticated','message':'unknown auth token'}";
        server.on("GetLock", (request, count) -> rejected);
        server.on("Renew", (request, count) -> rejected);
        var file = Files.writeString(Files.createTempFile("token", ""), "secret");
        var client =
                Checks.patient(RaftLock.builder().endpoints(server.endpoint()).authTokenFile(file));
        var cause = file + " (No such file or directory)";

        Files.delete(file);
        until(() -> rejection(client).contains(cause));
        equal(false, rejection(client).contains("secret"));

        var request = client.lock("a").ttl(Duration.ofSeconds(3));
        fails(Kind.LOST, cause, () -> request.run(guard -> Checks.untilInterrupted()));

        Files.writeString(file, "secret");
        until(() -> rejection(client).equals("unknown auth token"));
    }

    static void anEmptyTokenFileIsReportedAsEmpty(FakeServer server) throws Exception {
        var rejected = "{'code':'unauthenticated','message':'unknown auth token'}";
        server.on("GetLock", (request, count) -> rejected);
        var file = Files.writeString(Files.createTempFile("token", ""), "\n");
        var builder = RaftLock.builder().endpoints(server.endpoint()).authTokenFile(file);

        fails(Kind.INVALID, file + " is empty", builder::build);

        // A running client keeps its auth token, because the file may be half written.
        Files.writeString(file, "secret");
        var client = Checks.patient(builder);
        Files.writeString(file, "");
        until(() -> rejection(client).contains(file + " is empty"));
        equal("Bearer secret", server.authorization);
    }

    private static String rejection(RaftLock client) {
        try {
            return fails(Kind.DENIED, "unknown auth token", () -> client.get("a")).getMessage();
        } catch (Exception other) {
            throw new AssertionError(other);
        }
    }

    static void errorsNameACertificateThatCannotBeReloaded(FakeServer server) throws Exception {
        var folder = Checks.withTls().clientTls;
        var client = RaftLock.builder().endpoints(server.endpoint()).tls(folder).build();
        var key = folder.resolve("tls.key");

        Files.delete(key);
        fails(Kind.UNAVAILABLE, key + " (No such file or directory)", () -> client.get("a"));
    }

    static void aTokenFileThatHangsStopsNoRenewal(FakeServer server) throws Exception {
        var file = Files.writeString(Files.createTempFile("token", ""), "first");
        var client =
                Checks.patient(RaftLock.builder().endpoints(server.endpoint()).authTokenFile(file));
        var guard = client.lock("a").ttl(Checks.SHORT_TTL).acquire();
        Files.writeString(file, "second");
        until(() -> server.authorization.equals("Bearer second"));
        // Opening a pipe that has no writer blocks, like a hung mount.
        var pipe = Path.of(file + ".pipe");
        equal(0, new ProcessBuilder("mkfifo", pipe.toString()).start().waitFor());
        Files.move(pipe, file, StandardCopyOption.ATOMIC_MOVE);
        int renewals = server.calls("Renew").size();
        until(() -> server.calls("Renew").size() >= renewals + 2);
        guard.close();
        equal(List.of("a"), server.seen("Unlock", "resourceId"));
    }

    static void explicitTlsSettingsConflictButTheEnvironmentYields(FakeServer server)
            throws Exception {
        var variables = Map.of("RAFTLOCK_ENDPOINTS", server.endpoint(), "RAFTLOCK_TLS", "missing");
        RaftLock.builder().tlsSystemRoots().environment(variables).build().close();
        fails(
                Kind.INVALID,
                "ca.crt: file is missing",
                RaftLock.builder().environment(variables)::build);
        fails(
                Kind.INVALID,
                "conflicting",
                RaftLock.builder().environment(variables).tls(Path.of("missing")).tlsSystemRoots()
                        ::build);
        fails(
                Kind.INVALID,
                "requires tlsCa",
                RaftLock.builder().environment(variables).tlsIdentity("a", "b")::build);
        fails(
                Kind.INVALID,
                "CA certificates: contains no",
                RaftLock.builder().environment(variables).tlsCa("")::build);
    }

    static void theConnectTimeoutBoundsACall(FakeServer server) throws Exception {
        server.on("GetLock", (request, count) -> FakeServer.NO_LEADER);
        var client =
                RaftLock.builder()
                        .endpoints(server.endpoint())
                        .connectTimeout(Duration.ofMillis(7_000))
                        .build();
        // Disables probes, whose timeout would replace the expected error.
        client.cluster.silenceMin = Duration.ofHours(1).toMillis();
        long began = Background.now();
        fails(Kind.UNAVAILABLE, "no leader", () -> client.get("a"));
        equal(true, Background.now() - began >= 7_000);
    }

    static void tlsChecksAHostNameWithAnUnderscore(FakeServer unused) throws Exception {
        var all = Files.createTempDirectory("tls").resolve("certs");
        var cert = new ProcessBuilder("raftlock", "cert", all.toString(), "--node", "n_1");
        equal(0, cert.start().waitFor());
        var tls = Tls.read(all.resolve("n_1"), null);

        equal("accepted", handshake(tls, "n_1"));
        equal("server certificate is not valid for n_2", handshake(tls, "n_2"));
    }

    /** Connects to a server that has the same certificate. Returns "accepted", or the error. */
    private static String handshake(Tls tls, String host) throws Exception {
        var loopback = InetAddress.getLoopbackAddress();
        var factory = tls.context(new Endpoint(host, 0), null).getServerSocketFactory();
        try (var listener = factory.createServerSocket(0, 1, loopback);
                var socket = new Socket(loopback, listener.getLocalPort());
                var accepted = listener.accept()) {
            new Thread(new FutureTask<>(() -> accepted.getInputStream().read())).start();
            tls.handshake(socket, new Endpoint(host, listener.getLocalPort())).close();
            return "accepted";
        } catch (SSLException error) {
            return error.getCause().getMessage();
        }
    }

    static void tlsFilesAreCheckedAndReadAgain(FakeServer server) throws Exception {
        var all = Files.createTempDirectory("tls").resolve("certs");
        equal(
                0,
                new ProcessBuilder("raftlock", "cert", all.toString(), "--client", "a,b")
                        .start()
                        .waitFor());
        var folder = all.resolve("a");
        var credentials =
                RaftLock.builder()
                        .endpoints(server.endpoint())
                        .tls(folder)
                        .build()
                        .cluster
                        .credentials;
        var first = credentials.tls();
        equal(first, Tls.read(folder, first));
        var key = folder.resolve("tls.key");
        Files.writeString(key, "\uFEFF" + Files.readString(key).replace("\n", "\r\n"));
        Thread.sleep(1_100);
        long began = Background.now();
        // The first call after an idle period uses the new files, unless reading them is slow.
        credentials.freshToken();
        equal(true, credentials.tls() != first || Background.now() - began >= 250);
        until(() -> credentials.tls() != first);
        var builder = RaftLock.builder().endpoints(server.endpoint()).tls(folder);
        Files.writeString(key, Files.readString(all.resolve("b/tls.key")));
        fails(Kind.INVALID, "tls.key: key does not match tls.crt", builder::build);
        Files.delete(key);
        fails(Kind.INVALID, "tls.key: file is missing", builder::build);
        Files.writeString(folder.resolve("crl.pem"), "");
        fails(Kind.INVALID, "crl.pem: contains no", builder::build);
    }
}
