package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.fails;
import static raftlock.Checks.loses;
import static raftlock.Checks.spawn;
import static raftlock.Checks.throwsA;
import static raftlock.Checks.until;
import static raftlock.FakeServer.NO;
import static raftlock.FakeServer.YES;
import static raftlock.FakeServer.never;

import raftlock.RaftLockException.Kind;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** Java conventions: the JDK's Lock interface, CompletableFuture and toString. */
final class ConventionChecks {
    private interface GiveUp {
        void on(CompletableFuture<Guard> future) throws Exception;
    }

    private ConventionChecks() {}

    static void aLockIsReentrantPerClientAndThread(FakeServer server) throws Exception {
        var client = server.client();
        var lock = client.lock("a").asLock();
        Thread.currentThread().interrupt();
        lock.lock();
        equal(true, Thread.interrupted());
        server.on("Lock", (request, count) -> NO);
        equal(true, client.lock("a").asLock().tryLock());
        equal(false, server.client().lock("a").asLock().tryLock());
        spawn(
                        () -> {
                            equal(false, lock.isHeld() || lock.tryLock(50, TimeUnit.MILLISECONDS));
                            throwsA(IllegalMonitorStateException.class, lock::unlock);
                        })
                .get();
        lock.unlock();
        equal(9007199254740993L, lock.token());
        equal(false, server.seen("Unlock", "fencingToken").contains("9007199254740993"));
        lock.unlock();
        equal(true, server.seen("Unlock", "fencingToken").contains("9007199254740993"));
        fails(Kind.INVALID, "exclusive", client.lock("a").shared()::asLock);
    }

    static void aLostLockIsNotReenteredAndTheLastUnlockSaysSo(FakeServer server) throws Exception {
        var stub = new RaftLockStub();
        var lock = stub.lock("a").asLock();
        lock.lock();
        lock.lock();
        stub.lose("a");
        until(Thread.currentThread()::isInterrupted);
        loses(LossCause.EXPIRED, lock::lockInterruptibly);
        fails(Kind.LOST, "must call unlock()", lock::tryLock);
        lock.unlock();
        loses(LossCause.EXPIRED, lock::unlock);
        equal(true, !Thread.interrupted() && lock.tryLock());
    }

    static void theLossOfAFutureGuardInterruptsNoThread(FakeServer server) throws Exception {
        var guard = server.client().lock("a").maxHold(Duration.ofMillis(100)).acquireAsync().get();
        var lost = new CompletableFuture<LockLostException>();
        guard.onLost(lost::complete);
        equal(LossCause.MAX_HOLD, lost.get().lossCause());
        equal(
                false,
                Thread.interrupted()
                        || server.client()
                                .lock("b")
                                .acquireAsync()
                                .thenApply(any -> Thread.interrupted())
                                .get());
    }

    /**
     * Hooks, listeners and stages run on the pool. If one of them closes the client, it must still
     * wait for this guard.
     */
    static void aFutureGuardBelongsToNoPoolThread(FakeServer server) throws Exception {
        var guard = new RaftLockStub().lock("a").acquireAsync().get();
        Thread.sleep(100); // Lets the acquiring thread return to the pool.
        var allStarted = new CompletableFuture<Void>();
        var owners = new ArrayList<CompletableFuture<Boolean>>();
        for (int thread = 0; thread < 100; thread++) {
            owners.add(
                    CompletableFuture.supplyAsync(
                            () -> {
                                allStarted.join();
                                return guard.belongsToThisThread();
                            },
                            Background.THREADS));
        }
        allStarted.complete(null);
        equal(false, owners.stream().anyMatch(CompletableFuture::join));
    }

    static void aCancelledFutureLeavesTheQueue(FakeServer server) throws Exception {
        server.on("Lock", (request, count) -> never());
        var future = server.client().lock("a").acquireAsync();
        until(() -> !server.calls("Lock").isEmpty());
        future.cancel(false);
        until(() -> server.seen("Unlock", "requestId").equals(server.seen("Lock", "requestId")));
        server.on("Lock", (request, count) -> request.text("resourceId").equals("busy") ? NO : YES);
        var busy = server.client().lock("busy").waitAtMost(Duration.ZERO).acquireAsync();
        equal(NotAcquiredException.class, busy.handle((guard, error) -> error.getClass()).get());
    }

    static void givingUpOnAnyStageLeavesTheQueue(FakeServer server) throws Exception {
        server.on("Lock", (request, count) -> never());
        var unit = TimeUnit.MILLISECONDS;
        List<GiveUp> ways =
                List.of(
                        future -> throwsA(TimeoutException.class, () -> future.get(1, unit)),
                        future ->
                                throwsA(
                                        TimeoutException.class,
                                        () -> future.thenAccept(Guard::close).get(1, unit)),
                        future ->
                                throwsA(
                                        ExecutionException.class,
                                        future.thenAccept(Guard::close).orTimeout(1, unit)::get),
                        future ->
                                future.thenApply(Guard::token).completeOnTimeout(0L, 1, unit).get(),
                        future -> future.thenAccept(Guard::close).thenRun(() -> {}).cancel(false),
                        future -> {
                            Thread.currentThread().interrupt();
                            throwsA(InterruptedException.class, future::get);
                        });

        var client = server.defaultClient();
        for (var way : ways) {
            var name = "a" + ways.indexOf(way);
            var future = client.lock(name).acquireAsync();
            until(() -> server.seen("Lock", "resourceId").contains(name));
            way.on(future);
            until(() -> server.seen("Unlock", "resourceId").contains(name));
            equal(true, future.isCancelled());
        }
    }

    static void aTimeoutAfterTheGrantLeavesTheGuardAlone(FakeServer server) throws Exception {
        var future = server.defaultClient().lock("a").acquireAsync();
        var guard = future.get();
        var work = future.thenCompose(held -> new CompletableFuture<Void>());
        throwsA(TimeoutException.class, () -> work.get(1, TimeUnit.MILLISECONDS));
        equal(false, work.isDone());
        work.cancel(false);
        guard.check();
    }

    static void aGrantThatRacesWithAnInterruptKeepsTheInterrupt(FakeServer unused)
            throws Exception {
        var stub = new RaftLockStub();
        for (int round = 0; round < 200; round++) {
            var future = stub.lock("a").acquireAsync();
            Thread.currentThread().interrupt();
            try {
                future.get(1, TimeUnit.HOURS).close();
                equal(true, Thread.interrupted());
            } catch (InterruptedException first) {
                equal(true, future.isCancelled());
            }
        }
        until(() -> !stub.isHeld("a"));
    }

    static void aGrantThatRacesWithCancellationIsReleased(FakeServer server) throws Exception {
        var stub = new RaftLockStub();
        for (int round = 0; round < 200; round++) {
            var name = "a" + round;
            var future = stub.lock(name).acquireAsync();
            while (!stub.isHeld(name)) {
                Thread.yield();
            }
            if (!future.cancel(false)) {
                future.get().close();
            }
            until(() -> !stub.isHeld(name));
        }
    }

    static void callReturnsAValueAndToStringHasNoSecret(FakeServer server) throws Exception {
        var client =
                RaftLock.builder()
                        .endpoints(server.endpoint())
                        .owner("ann")
                        .authToken("secret")
                        .build();
        equal(7, client.lock("a").call(() -> 7));
        equal(List.of("a"), server.seen("Unlock", "resourceId"));
        equal("RaftLock[endpoints=[" + server.endpoint() + "], owner=ann]", client.toString());
        equal(
                "Guard[names=[a], token=9007199254740993, held]",
                client.lock("a").acquire().toString());
    }
}
