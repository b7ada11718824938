package raftlock;

import raftlock.RaftLockException.Kind;

import java.lang.reflect.Modifier;
import java.nio.file.Files;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;

/**
 * A dependency-free test runner. A test is a static method that takes a FakeServer. All tests, or
 * those named on the command line, run concurrently.
 */
final class Checks {
    /** A timeout that only a failing test reaches. */
    static final long LIMIT_SECONDS = 30;

    /** Leaves a stalled machine more than six seconds for a renewal. */
    static final Duration SHORT_TTL = Duration.ofSeconds(12);

    interface Action {
        void run() throws Exception;
    }

    private Checks() {}

    public static void main(String[] arguments) throws Exception {
        // tests/conformance/runtimes/run checks this.
        System.out.println("runtime: " + System.getProperty("java.version"));
        var threads = Executors.newFixedThreadPool(16);
        var tests = new HashMap<String, Future<?>>();
        for (var suite : suites()) {
            for (var test : suite.getDeclaredMethods()) {
                if (Modifier.isPrivate(test.getModifiers())) {
                    continue;
                }
                if (!List.of(test.getParameterTypes()).equals(List.of(FakeServer.class))) {
                    continue;
                }
                if (arguments.length > 0 && !List.of(arguments).contains(test.getName())) {
                    continue;
                }
                tests.put(
                        test.getName(), threads.submit(() -> test.invoke(null, new FakeServer())));
            }
        }
        int failed = 0;
        for (var test : tests.entrySet()) {
            try {
                test.getValue().get(2 * LIMIT_SECONDS, TimeUnit.SECONDS);
            } catch (Exception error) {
                failed++;
                System.err.println("FAILED " + test.getKey());
                (error instanceof ExecutionException ? error.getCause().getCause() : error)
                        .printStackTrace();
            }
        }
        System.out.println(tests.size() + " tests, " + failed + " failed");
        System.exit(failed == 0 && !tests.isEmpty() ? 0 : 1);
    }

    private static List<Class<?>> suites() {
        var suites =
                new ArrayList<Class<?>>(
                        List.of(
                                CallChecks.class,
                                ConnectChecks.class,
                                ConventionChecks.class,
                                EventChecks.class,
                                FailoverChecks.class,
                                FailureChecks.class,
                                GuardChecks.class,
                                Ipv6Checks.class,
                                JobChecks.class,
                                LeaderChecks.class,
                                LeaseChecks.class,
                                NestingChecks.class,
                                QueryChecks.class,
                                ReleaseChecks.class,
                                ReturnedFutureChecks.class,
                                ServerOrderChecks.class,
                                SettingsChecks.class,
                                SingleServerChecks.class,
                                TestSupportChecks.class));
        if (Boolean.getBoolean("unary")) {
            return suites;
        }
        suites.add(BatchChecks.class);
        suites.add(ClockChecks.class);
        suites.add(ReadmeChecks.class);
        suites.add(RedeployChecks.class);
        suites.add(SnapshotChecks.class);
        suites.add(TimeoutChecks.class);
        if (Runtime.version().feature() >= 21) {
            suites.add(VirtualThreadChecks.class);
        }
        return suites;
    }

    static void equal(Object expected, Object actual) {
        if (!expected.equals(actual)) {
            throw new AssertionError("expected " + expected + ", not " + actual);
        }
    }

    static RaftLockException fails(Kind kind, String words, Action action) throws Exception {
        try {
            action.run();
        } catch (RaftLockException error) {
            if (error.kind() == kind && error.getMessage().contains(words)) {
                return error;
            }
            throw error;
        }
        throw new AssertionError("expected " + kind + " " + words);
    }

    static void loses(LossCause cause, Action action) throws Exception {
        equal(cause, ((LockLostException) fails(Kind.LOST, "", action)).lossCause());
    }

    static void throwsA(Class<? extends Exception> type, Action action) throws Exception {
        try {
            action.run();
        } catch (Exception error) {
            if (type.isInstance(error)) {
                return;
            }
            throw error;
        }
        throw new AssertionError("expected " + type);
    }

    /**
     * Turns off a client's attempt timeouts, so that only probes and new dials can cause a
     * failover.
     */
    static RaftLock withoutAttemptTimeouts(RaftLock client) {
        client.cluster.attemptTimeoutMin = Duration.ofHours(1).toMillis();
        return client;
    }

    /**
     * Builds a client without attempt timeouts, probes or staggered dials, for tests that count
     * calls.
     */
    static RaftLock patient(RaftLock.Builder builder) {
        var client =
                withoutAttemptTimeouts(
                        builder.connectTimeout(Duration.ofSeconds(LIMIT_SECONDS)).build());
        client.cluster.silenceMin = client.cluster.attemptTimeoutMin;
        return client;
    }

    /**
     * Settings for a real server with TLS, whose certificate is for n1 and for both loopback
     * addresses.
     */
    static RaftLockTestServer.Settings withTls() throws Exception {
        var certs = Files.createTempDirectory("tls").resolve("certs");
        var command =
                new ProcessBuilder(
                        "raftlock",
                        "cert",
                        certs.toString(),
                        "--node",
                        "n1",
                        "--also",
                        "127.0.0.1,::1",
                        "--client",
                        "a");
        equal(0, command.start().waitFor());
        var settings = new RaftLockTestServer.Settings();
        settings.serverTls = certs.resolve("n1");
        settings.clientTls = certs.resolve("a");
        return settings;
    }

    static int port(RaftLockTestServer server) {
        return Endpoint.parse(server.endpoint(), false).get(0).port();
    }

    static Lease lease(RaftLock client, String name, long ttl) {
        return new Lease(client, name, new LeaseTerms(ttl, 0, true));
    }

    /** Polls until the condition holds. Does not change the interrupt flag. */
    static void until(BooleanSupplier condition) {
        long end = Background.now() + LIMIT_SECONDS * 1_000;
        while (!condition.getAsBoolean()) {
            if (Background.now() > end) {
                throw new AssertionError("it did not happen");
            }
            new CompletableFuture<Void>().completeOnTimeout(null, 10, TimeUnit.MILLISECONDS).join();
        }
    }

    static void untilInterrupted() throws InterruptedException {
        new CountDownLatch(1).await();
    }

    static Future<?> spawn(Action action) {
        var task =
                new FutureTask<Void>(
                        () -> {
                            action.run();
                            return null;
                        });
        new Thread(task).start();
        return task;
    }
}
