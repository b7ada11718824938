import static java.nio.charset.StandardCharsets.UTF_8;

import raftlock.Guard;
import raftlock.LockClient;
import raftlock.LockEvent;
import raftlock.LockLostException;
import raftlock.LockRequest;
import raftlock.LockState;
import raftlock.RaftLock;
import raftlock.RaftLockException;
import raftlock.RaftLockException.Kind;
import raftlock.RaftLockStub;
import raftlock.RaftLockTestServer;

import java.io.BufferedReader;
import java.io.FileInputStream;
import java.io.FileOutputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.time.Duration;
import java.time.Instant;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.StringJoiner;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Semaphore;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.logging.Level;
import java.util.logging.Logger;
import java.util.stream.Stream;

/**
 * Connects this client to the conformance suite (tests/conformance/suite). Reads commands from
 * stdin, and writes events to stdout.
 */
public final class Driver {
    private static final PrintStream OUT = new PrintStream(System.out, true, UTF_8);

    /** The core threads start in advance, so that commands run even at the thread limit. */
    private static final ThreadPoolExecutor THREADS =
            new ThreadPoolExecutor(
                    24, Integer.MAX_VALUE, 1, TimeUnit.MINUTES, new SynchronousQueue<>());

    /**
     * Limits the commands that are starting, so that a burst of 10,000 lines does not create 10,000
     * threads.
     */
    private static final Semaphore STARTING = new Semaphore(64);

    private static final Set<String> ON_HELD_LOCK = Set.of("extend", "annotate", "mark");

    /** Kept in a field, because a logger that is garbage collected loses its filter. */
    private static final Logger LOG = Logger.getLogger("raftlock");

    private static volatile boolean isLogBlocked;

    private final LockClient client;
    private final String[] words;

    /** Completes with true on the `finish` command, and with false on `fail`. */
    private final CompletableFuture<Boolean> outcome = new CompletableFuture<>();

    private volatile Guard held;
    private Thread waiter;
    private boolean isCancelled;
    private boolean isStubborn;
    private boolean isQuiet;
    private Duration keep = Duration.ofHours(1);
    private Duration period = Duration.ZERO;
    private Duration gap;

    private Driver(LockClient client, String[] words) {
        this.client = client;
        this.words = words;
    }

    public static void main(String[] arguments) throws Exception {
        var jobs = new HashMap<String, Driver>();
        try (var server =
                        variable("DRIVER_FIXTURE").isPresent() ? RaftLockTestServer.start() : null;
                var client = createClient(server)) {
            THREADS.prestartAllCoreThreads();
            // Starts the JDK's timer thread.
            new CompletableFuture<Void>().completeOnTimeout(null, 1, TimeUnit.MILLISECONDS).join();
            // Without a vendor's suffix, such as "-internal".
            OUT.println("- ready " + System.getProperty("java.version").split("-")[0]);
            var in = new BufferedReader(new InputStreamReader(System.in, UTF_8));
            for (var line = in.readLine(); line != null; line = in.readLine()) {
                var words = line.split(" ", -1);
                if (words.length > 2 && !ON_HELD_LOCK.contains(words[1])) {
                    jobs.put(words[0], new Driver(client, words));
                }
                jobs.get(words[0]).start(words);
            }
            for (var job : jobs.values()) {
                job.start("-", "end");
            }
        } catch (RaftLockException error) {
            OUT.println("- " + describe(error));
            System.exit(1);
        } finally {
            THREADS.shutdown();
        }
    }

    private static LockClient createClient(RaftLockTestServer server)
            throws IOException, GeneralSecurityException {
        var builder = RaftLock.builder().environment(System.getenv());
        if (server != null) {
            builder.endpoints(server.endpoint());
        }
        variable("DRIVER_TTL").map(Driver::millis).ifPresent(builder::defaultTtl);
        variable("DRIVER_MAX_HOLD").map(Driver::millis).ifPresent(builder::defaultMaxHold);
        variable("DRIVER_CONNECT_TIMEOUT").map(Driver::millis).ifPresent(builder::connectTimeout);
        variable("DRIVER_EVENTS").ifPresent(mode -> observe(builder, mode));
        variable("DRIVER_LOG")
                .ifPresent(
                        level -> {
                            LOG.setLevel(level.equals("all") ? Level.ALL : Level.INFO);
                            LOG.setFilter(
                                    record ->
                                            isLogBlocked
                                                    && new CompletableFuture<Boolean>().join());
                        });
        var pem = variable("DRIVER_TLS_PEM").map(Path::of).orElse(null);
        if (pem != null) {
            builder.tlsCa(Files.readString(pem.resolve("ca.crt")));
            builder.tlsIdentity(
                    Files.readString(pem.resolve("tls.crt")),
                    Files.readString(pem.resolve("tls.key")));
        }
        if (variable("DRIVER_TLS_SYSTEM").isPresent()) {
            trustByDefault(System.getenv("SSL_CERT_FILE"));
            builder.tlsSystemRoots();
        }
        return variable("DRIVER_STUB").isPresent() ? new RaftLockStub(builder) : builder.build();
    }

    /** Makes this CA the JVM's default trust store, because the JVM ignores SSL_CERT_FILE. */
    private static void trustByDefault(String caFile) throws IOException, GeneralSecurityException {
        var store = KeyStore.getInstance("JKS");
        store.load(null, null);
        var file = Files.createTempFile("roots", ".jks").toFile();
        file.deleteOnExit();
        try (var in = new FileInputStream(caFile);
                var out = new FileOutputStream(file)) {
            store.setCertificateEntry(
                    "ca", CertificateFactory.getInstance("X.509").generateCertificate(in));
            store.store(out, new char[0]);
        }
        System.setProperty("javax.net.ssl.trustStore", file.toString());
    }

    private static void observe(RaftLock.Builder builder, String mode) {
        LOG.setFilter(
                record -> {
                    if (record.getLevel() == Level.WARNING) {
                        OUT.println("log " + oneLine(record.getMessage()));
                    }
                    return false;
                });
        builder.onEvent(
                event -> {
                    if (mode.equals("block")) {
                        new CompletableFuture<Void>().join();
                    }
                    OUT.println("event " + oneLine(describe(event)));
                    if (mode.equals("throw")) {
                        throw new IllegalStateException("told to throw");
                    }
                });
    }

    private void start(String... line) throws InterruptedException {
        var command = line[1];
        STARTING.acquire();
        var running =
                CompletableFuture.runAsync(
                        () -> {
                            try {
                                execute(command, line);
                            } catch (InterruptedException ended) {
                                say("cancelled");
                            } catch (RaftLockException error) {
                                switch (error.kind()) {
                                    case BUSY -> say("busy");
                                    case DONE -> say("done");
                                    case LOST ->
                                            say(
                                                    ON_HELD_LOCK.contains(command)
                                                            ? describe(error)
                                                            : "unsure");
                                    case MAY_RUN_AGAIN -> say("unsure");
                                    case CLOSED -> say("cancelled");
                                    default -> say(describe(error));
                                }
                            } catch (Exception | Error error) {
                                say(outcome.getNow(true) ? "error other " + error : "failed");
                            }
                        },
                        THREADS);
        // The timeout is set on a copy, because a task never runs if its own future completes
        // before it starts.
        running.copy()
                .completeOnTimeout(null, 200, TimeUnit.MILLISECONDS)
                .thenRun(STARTING::release);
    }

    private void execute(String command, String[] line) throws Exception {
        switch (command) {
            case "lock" -> lock();
            case "cancel" -> cancel();
            case "check" -> say(held != null && held.isHeld() ? "valid" : "invalid");
            case "release" -> {
                release();
                say("released");
            }
            case "end" -> {
                cancel();
                release();
            }
            case "finish", "fail" -> outcome.complete(command.equals("finish"));
            case "once" -> say(request(3).once(keep, this::workUntilTold) ? "ran" : "done");
            case "block" -> {
                request(3).run(this::workUntilTold);
                say("ran");
            }
            case "client" -> tellClient();
            case "every" -> every();
            case "lead" -> lead();
            case "work" -> work();
            case "get" -> say(client.get(words[2]));
            case "watch" -> {
                try (var watch = client.watch(words[2])) {
                    while (true) {
                        say(watch.next());
                    }
                }
            }
            case "watchall" -> {
                try (var watch = client.watchAll(words[2])) {
                    while (true) {
                        var change = watch.next();
                        say("change " + change.name() + " " + tokens(change.state()));
                    }
                }
            }
            case "extend" -> {
                held.extend(millis(line[2]));
                say("extended");
            }
            case "annotate" -> {
                var entry = line[2].split(":", 2);
                held.annotate(Map.of(entry[0], entry[1]));
                say("annotated");
            }
            case "mark" -> {
                held.finish(millis(line[2]));
                say("marked");
            }
            case "remaining" -> say("remaining " + held.remaining().toMillis());
            case "list" ->
                    say(
                            "locks "
                                    + joined(
                                            client.list(words[2]).stream()
                                                    .map(
                                                            lock ->
                                                                    lock.name()
                                                                            + "="
                                                                            + lock.token())));
            case "revoke" ->
                    say(
                            "revocation "
                                    + client.revoke(
                                            words[2], Long.parseUnsignedLong(words[3]), words[4]));
            case "holds" ->
                    say("holds " + client.holds(words[2], Long.parseUnsignedLong(words[3])));
            case "starve" -> {
                var ended = Load.start(client, millis(words[2]));
                say("starving renews");
                ended.await();
                say("recovered");
            }
            case "stub" -> instruct((RaftLockStub) client);
            default -> throw new IllegalArgumentException(command);
        }
    }

    private void tellClient() {
        switch (words[2]) {
            case "close" -> {
                client.close();
                say("closed");
            }
            case "exit" -> System.exit(0);
            case "block-log" -> {
                isLogBlocked = true;
                say("blocked");
            }
            default -> throw new IllegalArgumentException(words[2]);
        }
    }

    private void instruct(RaftLockStub stub) {
        switch (words[2]) {
            case "deny" -> stub.deny(words[3]);
            case "grant" -> stub.grant(words[3]);
            case "lose" -> stub.lose(words[3]);
            default -> throw new IllegalArgumentException(words[2]);
        }
        say("stubbed");
    }

    private void lock() throws InterruptedException {
        synchronized (this) {
            waiter = Thread.currentThread();
            if (isCancelled) {
                waiter.interrupt();
            }
        }
        boolean isUnwanted;
        try {
            held = request(3).withoutInterrupt().acquire();
        } finally {
            synchronized (this) {
                waiter = null;
                isUnwanted = isCancelled;
            }
        }
        if (isUnwanted) {
            release();
            throw new InterruptedException();
        }
        say("held " + held.token());
        held.onRevoked(revocation -> say("revoked " + revocation.by() + " " + revocation.reason()));
        held.onLost(loss -> say("lost " + lowerCase(loss.lossCause())));
    }

    private synchronized void cancel() {
        isCancelled = true;
        if (waiter != null) {
            waiter.interrupt();
        }
    }

    private void release() {
        try {
            if (held != null) {
                held.close();
            }
        } catch (LockLostException lost) {
            // The onLost listener reports losses.
        }
    }

    private void workUntilTold(Guard guard) throws Exception {
        synchronized (this) {
            waiter = Thread.currentThread();
        }
        say("working " + guard.token());
        try {
            if (!(isStubborn ? outcome.join() : outcome.get())) {
                throw new IOException("told to fail");
            }
        } catch (InterruptedException told) {
            if (!isQuiet) {
                throw told;
            }
            Thread.currentThread().interrupt();
        } finally {
            synchronized (this) {
                waiter = null;
            }
        }
    }

    private void every() throws Exception {
        var request = request(3).onSkip(sinceLastRun -> say("done " + sinceLastRun.toMillis()));
        if (gap == null
                ? request.every(period, this::workUntilTold)
                : request.every(period, gap, this::workUntilTold)) {
            say("ran");
        }
    }

    private void lead() throws Exception {
        request(3)
                .lead(
                        guard -> {
                            try {
                                workUntilTold(guard);
                            } catch (InterruptedException told) {
                                try {
                                    guard.check();
                                } catch (LockLostException lost) {
                                    say("lost " + lowerCase(lost.lossCause()));
                                }
                                throw told;
                            }
                        });
        say("ran");
    }

    private void work() throws IOException, InterruptedException {
        try (var file = new FileOutputStream(words[3], true)) {
            while (!outcome.isDone()) {
                try {
                    request(4)
                            .run(
                                    guard -> {
                                        file.write(("in " + guard.token() + "\n").getBytes(UTF_8));
                                        try {
                                            Thread.sleep(2);
                                        } finally {
                                            file.write(
                                                    ("out " + guard.token() + "\n")
                                                            .getBytes(UTF_8));
                                        }
                                    });
                } catch (RaftLockException error) {
                    if (!Set.of(Kind.LOST, Kind.UNAVAILABLE, Kind.BUSY).contains(error.kind())) {
                        throw error;
                    }
                }
            }
        }
        say("ran");
    }

    private LockRequest request(int firstOption) {
        var request = client.lock(words[2].split(",", -1));
        var metadata = new HashMap<String, String>();
        for (var option : List.of(words).subList(firstOption, words.length)) {
            if (option.isEmpty()) {
                continue;
            }
            var parts = option.split(option.startsWith("meta=") ? "[=:]" : "[=/]", 3);
            switch (parts[0]) {
                case "ttl" -> request = request.ttl(millis(parts[1]));
                case "wait" -> request = request.waitAtMost(millis(parts[1]));
                case "stubborn" -> {
                    isStubborn = true;
                    request = request.withoutInterrupt();
                }
                case "quiet" -> isQuiet = true;
                case "keep" -> keep = millis(parts[1]);
                case "period" -> period = millis(parts[1]);
                case "age" -> request = request.startedAt(Instant.now().minus(millis(parts[1])));
                case "gap" -> gap = millis(parts[1]);
                case "delay" -> request = request.lockDelay(millis(parts[1]));
                case "max" -> request = request.maxHold(millis(parts[1]));
                case "renew" ->
                        request = parts[1].equals("0") ? request.withoutAutoRenew() : request;
                case "background" -> request = request.releaseInBackground();
                case "shared" -> request = request.shared();
                case "permits" ->
                        request =
                                request.permits(
                                        Integer.parseInt(parts[1]), Integer.parseInt(parts[2]));
                case "meta" -> metadata.put(parts[1], parts[2]);
                default -> throw new IllegalArgumentException(option);
            }
        }
        return request.metadata(metadata);
    }

    private static Optional<String> variable(String name) {
        return Optional.ofNullable(System.getenv(name));
    }

    private static Duration millis(String text) {
        return Duration.ofMillis(Long.parseLong(text));
    }

    private static String describe(RaftLockException error) {
        return "error " + lowerCase(error.kind()) + " " + oneLine(error.getMessage());
    }

    private static String describe(LockEvent event) {
        if (event instanceof LockEvent.Acquired it) {
            return "acquired " + describe(it.names(), it.token(), it.waitTime());
        }
        if (event instanceof LockEvent.Failed it) {
            var names = String.join(",", it.names());
            return "failed " + names + " " + it.waitTime().toMillis() + " " + it.failure().label();
        }
        if (event instanceof LockEvent.Released it) {
            return "released " + describe(it.names(), it.token(), it.holdTime());
        }
        if (event instanceof LockEvent.Skipped it) {
            return "skipped " + it.name();
        }
        if (event instanceof LockEvent.Failover it) {
            return "failover " + it.endpoint() + " " + it.reason();
        }
        var lost = (LockEvent.Lost) event;
        return "lost "
                + describe(lost.names(), lost.token(), lost.holdTime())
                + " "
                + lowerCase(lost.cause())
                + " "
                + lost.message();
    }

    private static String describe(List<String> names, long token, Duration time) {
        return String.join(",", names) + " " + token + " " + time.toMillis();
    }

    private static String lowerCase(Enum<?> constant) {
        return constant.name().toLowerCase(Locale.ROOT);
    }

    private static String oneLine(String text) {
        return text.replaceAll("\\p{Cntrl}", " ");
    }

    private static String tokens(LockState state) {
        return joined(state.holders().stream().map(holder -> Long.toString(holder.token())));
    }

    private static String joined(Stream<String> items) {
        var text = new StringJoiner(",").setEmptyValue("-");
        items.forEach(text::add);
        return text.toString();
    }

    private void say(LockState state) {
        say("state " + state.waiters() + " " + tokens(state));
    }

    private void say(String event) {
        OUT.println(words[0] + " " + event);
    }
}
