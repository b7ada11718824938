package raftlock;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Comparator;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.regex.Pattern;

/**
 * A real single-server cluster for integration tests, on free loopback ports and with a temporary
 * data directory. It runs the binary that {@code RAFTLOCK_PROGRAM} names, or {@code raftlock} from
 * the {@code PATH}. If you do not close it, it stops when the JVM exits.
 */
public final class RaftLockTestServer implements AutoCloseable {
    /** A server starts in well under a second, but CI machines can be very slow. */
    private static final Duration START_LIMIT = Duration.ofSeconds(60);

    private static final Pattern LISTEN = Pattern.compile("\"listen\":\"([^\"]+)\"");

    /** Settings that only this package's own tests change. */
    static final class Settings {
        String program = System.getenv().getOrDefault("RAFTLOCK_PROGRAM", "");

        /** The server listens on the first of these addresses that this host has. */
        List<String> loopbacks = List.of("127.0.0.1", "[::1]");

        /**
         * The certificate directories of the server, and of the client that waits for it. Null
         * without TLS.
         */
        Path serverTls;

        Path clientTls;
    }

    final Process process;
    final Path directory;

    private final Thread atExit = new Thread(this::stop);
    private final CompletableFuture<String> endpoint = new CompletableFuture<>();

    private RaftLockTestServer(Process process, Path directory) {
        this.process = process;
        this.directory = directory;
    }

    /**
     * {@return a new server that is ready for requests}
     *
     * @throws IOException if the binary is missing, or the server does not start
     * @throws InterruptedException if the thread is interrupted
     */
    public static RaftLockTestServer start() throws IOException, InterruptedException {
        return start(new Settings());
    }

    static RaftLockTestServer start(Settings settings) throws IOException, InterruptedException {
        var anyPort = firstUsable(settings.loopbacks) + ":0";
        var directory = Files.createTempDirectory("raftlock");
        var server = new RaftLockTestServer(spawn(settings, anyPort, directory), directory);
        boolean isReady = false;
        try {
            Runtime.getRuntime().addShutdownHook(server.atExit);
            server.awaitReady(settings);
            isReady = true;
            return server;
        } finally {
            if (!isReady) {
                server.close();
            }
        }
    }

    /** {@return the server's address, for {@link RaftLock#create}} */
    public String endpoint() {
        return endpoint.join();
    }

    /** Kills the server, and deletes its data. Close the clients first. */
    @Override
    public void close() {
        stop();
        try {
            Runtime.getRuntime().removeShutdownHook(atExit);
        } catch (IllegalStateException exiting) {
            // The JVM is already exiting, and the hook will find nothing left to do.
        }
    }

    @Override
    public String toString() {
        return "RaftLockTestServer[endpoint=" + endpoint() + "]";
    }

    private static String firstUsable(List<String> hosts) throws IOException {
        var none =
                new IOException(
                        "cannot start a server: this host cannot listen on "
                                + String.join(" or ", hosts));
        for (var host : hosts) {
            try {
                new ServerSocket(0, 1, InetAddress.getByName(host)).close();
                return host;
            } catch (IOException unusable) {
                none.addSuppressed(unusable);
            }
        }
        throw none;
    }

    private static Process spawn(Settings settings, String anyPort, Path directory)
            throws IOException {
        var program = settings.program.isEmpty() ? "raftlock" : settings.program;
        var command =
                new ProcessBuilder(
                        program,
                        "serve",
                        "--data-dir",
                        directory.resolve("data").toString(),
                        "--allow-volatile-data",
                        "--ballast",
                        "0",
                        "--log-format",
                        "json",
                        "--listen",
                        anyPort,
                        "--peer-listen",
                        anyPort,
                        "--http-listen",
                        anyPort);
        if (settings.serverTls != null) {
            command.command().addAll(List.of("--tls", settings.serverTls.toString()));
        }
        // These variables could make the server join a real cluster, or require TLS.
        command.environment()
                .keySet()
                .removeIf(name -> name.matches("RAFTLOCK_.*|NODE_ID|CLUSTER_NODES"));
        try {
            return command.redirectErrorStream(true).start();
        } catch (IOException missing) {
            Files.delete(directory);
            throw new IOException(
                    "cannot run "
                            + program
                            + "; put the raftlock binary in PATH, or set RAFTLOCK_PROGRAM",
                    missing);
        }
    }

    private void awaitReady(Settings settings) throws IOException, InterruptedException {
        Background.THREADS.execute(this::readLog);
        try {
            var address = endpoint.get(START_LIMIT.toSeconds(), TimeUnit.SECONDS);
            var builder = RaftLock.builder().endpoints(address).connectTimeout(START_LIMIT);
            if (settings.clientTls != null) {
                builder.tls(settings.clientTls);
            }
            try (var client = builder.build()) {
                client.get("ready"); // Retried until the server has elected itself.
            }
        } catch (ExecutionException exited) {
            throw new IOException(
                    "raftlock serve did not start: " + exited.getCause().getMessage(),
                    exited.getCause());
        } catch (TimeoutException | RaftLockException late) {
            throw new IOException(
                    "raftlock serve was not ready within " + Durations.format(START_LIMIT), late);
        }
    }

    /** Reads until the server exits, because a full pipe would stall it. */
    private void readLog() {
        var last = "no output";
        try (var log = process.inputReader(UTF_8)) {
            for (var line = log.readLine(); line != null; line = log.readLine()) {
                var listen = LISTEN.matcher(line);
                if (listen.find()) {
                    endpoint.complete(listen.group(1));
                }
                if (!line.isBlank()) {
                    last = line;
                }
            }
            endpoint.completeExceptionally(new IOException(last));
        } catch (IOException closed) {
            endpoint.completeExceptionally(closed);
        }
    }

    private void stop() {
        process.destroyForcibly().onExit().join();
        deleteData();
    }

    private synchronized void deleteData() {
        if (!Files.exists(directory)) {
            return;
        }
        try (var files = Files.walk(directory)) {
            for (var file : files.sorted(Comparator.reverseOrder()).toList()) {
                Files.delete(file);
            }
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }
}
