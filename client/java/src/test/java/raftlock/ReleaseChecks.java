package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.fails;
import static raftlock.Checks.spawn;
import static raftlock.Checks.until;
import static raftlock.FakeServer.NO;
import static raftlock.FakeServer.YES;

import raftlock.RaftLockException.Kind;

import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicBoolean;

/** Releases that no thread waits for. */
final class ReleaseChecks {
    /** Time for the client to send a request that it must hold back. */
    private static final long REACTION = 300;

    private ReleaseChecks() {}

    static void theNextAcquireDoesNotOvertakeABackgroundRelease(FakeServer server)
            throws Exception {
        var otherWasLocked = new CountDownLatch(1);
        var isFree = new AtomicBoolean(true);
        server.on(
                "Lock",
                (request, count) ->
                        !request.text("resourceId").equals("a") || isFree.get() ? YES : NO);
        server.on(
                "Unlock",
                (request, count) -> {
                    otherWasLocked.await();
                    Thread.sleep(REACTION);
                    isFree.set(true);
                    return YES;
                });
        var client = server.client();
        client.lock("a").releaseInBackground().run(guard -> isFree.set(false));
        client.lock("other").acquire();
        otherWasLocked.countDown();
        equal(true, client.lock("a").tryAcquire().isPresent());
    }

    static void closeWaitsForABackgroundReleaseAndItsRetries(FakeServer server) throws Exception {
        var isFree = new AtomicBoolean();
        server.on(
                "Unlock",
                (request, count) -> {
                    if (count == 1) {
                        return null;
                    }
                    Thread.sleep(REACTION);
                    isFree.set(true);
                    return NO;
                });
        try (var client = server.client()) {
            client.lock("a").releaseInBackground().ttl(Duration.ofHours(1)).acquire().close();
        }
        equal(true, isFree.get());
    }

    static void aDoneMarkIsAlwaysAwaited(FakeServer server) throws Exception {
        server.on("Unlock", (request, count) -> NO);
        fails(
                Kind.MAY_RUN_AGAIN,
                "",
                () ->
                        server.client()
                                .lock("a")
                                .releaseInBackground()
                                .once(Duration.ofHours(1), Guard::check));
    }

    static void atTheBoundAReleaseWaitsUntilAnotherIsGivenUp(FakeServer server) throws Exception {
        var client = server.client();
        var guard = client.lock("last").releaseInBackground().acquire();
        var others = new CompletableFuture<Void>();
        for (int number = 0; number < Releases.PENDING_MAX; number++) {
            client.releases.start("a", () -> others);
        }
        var closing = spawn(guard::close);
        Thread.sleep(REACTION);
        equal(false, closing.isDone());
        others.completeExceptionally(Failure.silent("given up"));
        closing.get();
        until(() -> server.seen("Unlock", "resourceId").equals(List.of("last")));
    }
}
