package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.fails;
import static raftlock.Checks.spawn;
import static raftlock.Checks.throwsA;
import static raftlock.Checks.until;
import static raftlock.FakeServer.never;

import raftlock.RaftLockException.Kind;

import java.net.SocketTimeoutException;
import java.time.Duration;
import java.util.List;

/** Runs the README's timeout recipe as written, but with a timeout of 2 seconds. */
final class TimeoutChecks {
    private TimeoutChecks() {}

    static void aTimeoutDoesNotFailWorkThatCommittedInAnOutage(FakeServer server) throws Exception {
        server.on("Unlock", (request, count) -> never()); // The release outlasts the timeout.
        recipe().run(server.defaultClient(), token -> {});
        equal(false, Thread.interrupted());
    }

    static void aTimeoutInterruptsTheWorkAndKeepsTheLockDelay(FakeServer server) throws Exception {
        var recipe = recipe();
        throwsA(InterruptedException.class, () -> recipe.run(server.client(), token -> never()));

        ReadmeBlock.Job uninterruptible =
                token -> {
                    until(Thread.currentThread()::isInterrupted);
                    throw new SocketTimeoutException();
                };
        throwsA(SocketTimeoutException.class, () -> recipe.run(server.client(), uninterruptible));
        equal(false, Thread.interrupted());
        equal(List.of(), server.calls("Unlock"));
    }

    static void workThatIgnoresATimeoutKeepsItsLock(FakeServer unused) throws Exception {
        var recipe = recipe();
        try (var server = RaftLockTestServer.start();
                var client =
                        RaftLock.builder()
                                .endpoints(server.endpoint())
                                .defaultTtl(Checks.SHORT_TTL)
                                .build();
                var rival = RaftLock.create(server.endpoint())) {
            // The wait outlasts the TTL and the lock delay.
            var next = rival.lock("jobs").waitAtMost(Checks.SHORT_TTL.plusSeconds(6));
            recipe.run(
                    client,
                    token -> {
                        until(Thread.currentThread()::isInterrupted);
                        var attempt = spawn(() -> equal(false, next.tryAcquire().isPresent()));
                        until(attempt::isDone);
                        attempt.get();
                    });
            equal(false, Thread.interrupted());
            next.waitAtMost(Duration.ZERO).acquire().close();
        }
    }

    static void theTimeoutRecipeLimitsTheWait(FakeServer unused) throws Exception {
        var recipe = recipe();
        try (var server = RaftLockTestServer.start();
                var client = RaftLock.create(server.endpoint())) {
            var held = client.lock("jobs").acquire();
            fails(Kind.BUSY, "", () -> recipe.run(client, token -> {}));
            held.close();
        }
    }

    private static ReadmeBlock recipe() throws Exception {
        return ReadmeBlock.compile(ReadmeBlock.find("lockDelay(", "10").replace("10", "2"));
    }
}
