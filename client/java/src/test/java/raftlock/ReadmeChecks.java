package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.until;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;

/** Runs the README's periodic loop and its metrics as written. */
final class ReadmeChecks {
    private static final String LOCK = "scheduler";

    /** The interval of the loop, in milliseconds. */
    private static final long INTERVAL = 1_000;

    /** A run of the job, which ignores interrupts, and returns when the test completes `end`. */
    private record Run(RaftLock replica, long token, CompletableFuture<Void> end) {}

    private ReadmeChecks() {}

    static void onlyTheLeaderStartsAPeriodicJob(FakeServer unused) throws Exception {
        var loop = ReadmeBlock.compile(ReadmeBlock.find(".lead(", "runNextJob"));
        var runs = new CopyOnWriteArrayList<Run>();
        var replicas = new ArrayList<RaftLock>();
        try (var server = RaftLockTestServer.start();
                var operator = RaftLock.create(server.endpoint())) {
            while (replicas.size() < 3) {
                var replica = RaftLock.create(server.endpoint());
                replicas.add(replica);
                Checks.spawn(() -> loop.run(replica, job(replica, runs)));
            }

            // The first run outlasts its interval, and the same leader starts the second.
            var first = awaitRun(runs, 1);
            until(() -> waiters(operator) == 2);
            Thread.sleep(2 * INTERVAL);
            equal(1, runs.size());
            first.end.complete(null);
            var second = awaitRun(runs, 2);
            equal(first.token, second.token);

            // This run ends after the revocation notice, while the lease is still valid.
            var guard = second.replica.exclusiveGuards.get(LOCK);
            guard.onRevoked(revocation -> second.end.complete(null));
            operator.revoke(LOCK, second.token, "test");
            var third = awaitRun(runs, 3);
            equal(true, third.token > second.token);

            // This run ends after the loss, and swallows the interrupt.
            operator.revoke(LOCK, third.token, "test");
            var fourth = awaitRun(runs, 4);
            equal(true, fourth.token > third.token);
            third.end.complete(null);
            until(() -> waiters(operator) == 2);

            equal(4, runs.size());
            equal(3L, runs.stream().map(Run::replica).distinct().count());
            fourth.end.complete(null);
            replicas.forEach(RaftLock::close);
        }
    }

    static void theMetricsCountTimeoutsBehindAHungHolder(FakeServer unused) throws Exception {
        // The block reads the environment, which only a new process can set.
        var program =
                """
                import java.time.Duration;
                import raftlock.*;

                public class Metrics {
                    public static void main(String[] arguments) throws Exception {
                        %s
                        for (int call = 0; call < 3; call++) {
                            client.lock("hung").waitAtMost(Duration.ofMillis(50)).tryAcquire();
                        }
                        client.close();
                    }
                }

                record Counter(String text) {
                    static Counter builder() { return new Counter(""); }
                    Counter name(String name) { return new Counter(name); }
                    Counter labelNames(String label) { return new Counter(text + " " + label); }
                    Counter labelValues(String value) { return new Counter(text + "=" + value); }
                    Counter register() { return this; }
                    void inc() { System.out.println(text); }
                    void observe(double value) {}
                }

                interface Histogram {
                    static Counter builder() { return Counter.builder(); }
                }
                """
                        .formatted(ReadmeBlock.find("Counter.builder()"));
        var file = Files.createTempDirectory("readme").resolve("Metrics.java");
        Files.writeString(file, program);

        var java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
        var classPath = System.getProperty("java.class.path");
        var command =
                new ProcessBuilder(
                        java, "-XX:TieredStopAtLevel=1", "-cp", classPath, file.toString());
        command.redirectError(ProcessBuilder.Redirect.INHERIT);
        command.environment().keySet().removeIf(name -> name.startsWith("RAFTLOCK_"));

        try (var server = RaftLockTestServer.start();
                var holder = RaftLock.create(server.endpoint());
                var hung = holder.lock("hung").acquire()) {
            command.environment().put("RAFTLOCK_ENDPOINTS", server.endpoint());
            var counted = command.start().inputReader().lines().toList();
            hung.check();
            equal(Collections.nCopies(3, "raftlock_failures_total failure=timeout"), counted);
        }
    }

    private static ReadmeBlock.Job job(RaftLock replica, List<Run> runs) {
        return token -> {
            var run = new Run(replica, token, new CompletableFuture<>());
            runs.add(run);
            run.end.join();
            Thread.interrupted();
        };
    }

    private static Run awaitRun(List<Run> runs, int number) {
        until(() -> runs.size() >= number);
        return runs.get(number - 1);
    }

    private static long waiters(RaftLock client) {
        try {
            return client.get(LOCK).waiters();
        } catch (InterruptedException error) {
            throw new AssertionError(error);
        }
    }
}
