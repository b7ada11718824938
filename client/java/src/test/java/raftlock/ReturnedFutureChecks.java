package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.fails;
import static raftlock.Checks.loses;
import static raftlock.Checks.spawn;
import static raftlock.Checks.throwsA;
import static raftlock.Checks.until;

import raftlock.RaftLockException.Kind;

import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;

/** Work that returns a future from `call`. */
final class ReturnedFutureChecks {
    private ReturnedFutureChecks() {}

    static void callHoldsTheLockUntilItsFutureCompletes(FakeServer unused) throws Exception {
        var stub = new RaftLockStub();
        var caller = Thread.currentThread();
        var task = new FutureTask<>(() -> stub.isHeld("a"));
        var stage = new CompletableFuture<Boolean>();

        spawn(() -> whenWaiting(caller, task));
        equal(true, stub.lock("a").call(() -> task).isDone() && task.get());

        spawn(() -> whenWaiting(caller, () -> stage.complete(stub.isHeld("a"))));
        stub.lock("a").call(stage::minimalCompletionStage);
        equal(true, stage.getNow(false));
        equal(false, stub.isHeld("a"));
    }

    static void callReturnsAFutureThatFailed(FakeServer server) throws Exception {
        var task = new FutureTask<>(() -> Integer.parseInt("none"));
        var caller = Thread.currentThread();
        var stub = new RaftLockStub();
        spawn(() -> whenWaiting(caller, task));
        throwsA(ExecutionException.class, stub.lock("a").call(() -> task)::get);
        equal(false, stub.isHeld("a"));
    }

    static void theWaitForAFutureEndsWithoutARelease(FakeServer server) throws Exception {
        for (boolean interrupts : List.of(true, false)) {
            var client = server.defaultClient();
            var request = interrupts ? client.lock("a") : client.lock("a").withoutInterrupt();
            var task = new FutureTask<>(() -> null);
            loses(
                    LossCause.MAX_HOLD,
                    () -> request.maxHold(Duration.ofMillis(50)).call(() -> task));
            equal(true, task.isCancelled());

            Checks.Action closing =
                    () ->
                            request.call(
                                    () -> {
                                        spawn(client::close);
                                        return new CompletableFuture<Void>();
                                    });
            try {
                fails(Kind.CLOSED, "", closing);
            } catch (InterruptedException told) {
                equal(true, interrupts);
            }
            equal(false, Thread.interrupted());
        }
        equal(List.of(), server.calls("Unlock"));
    }

    static void aFutureThatTimedOutOrWasCanceledLeavesTheLockToExpire(FakeServer server)
            throws Exception {
        var request = server.client().lock("a").lockDelay(Duration.ofSeconds(5));
        var caller = Thread.currentThread();
        var stage = new CompletableFuture<Void>();
        throwsA(
                ExecutionException.class,
                request.call(() -> stage.orTimeout(50, TimeUnit.MILLISECONDS))::get);
        request.call(() -> stage.thenRun(() -> {}));
        equal(List.of(), server.calls("Unlock"));

        for (Future<?> future :
                List.<Future<?>>of(new FutureTask<>(() -> null), new CompletableFuture<>())) {
            request.call(
                    () -> {
                        spawn(() -> whenWaiting(caller, () -> future.cancel(true)));
                        return future;
                    });
        }
        var canceled = new CompletableFuture<Void>();
        canceled.cancel(true);
        request.call(() -> canceled.thenRun(() -> {}));
        equal(List.of(), server.calls("Unlock"));

        request.call(() -> CompletableFuture.failedFuture(new IllegalStateException()));
        equal(false, server.calls("Unlock").isEmpty());
    }

    static void callRejectsAScheduledFuture(FakeServer unused) throws Exception {
        var request = new RaftLockStub().lock("a");
        var executor = Executors.newSingleThreadScheduledExecutor();
        var delayed = executor.schedule(() -> {}, 1, TimeUnit.HOURS);
        var periodic = executor.scheduleAtFixedRate(() -> {}, 0, 1, TimeUnit.MILLISECONDS);
        for (var future : List.of(delayed, periodic)) {
            fails(Kind.INVALID, "ScheduledFuture", () -> request.call(() -> future));
            equal(true, future.isCancelled());
        }

        // This executor's `submit` returns a ScheduledFuture too.
        var caller = Thread.currentThread();
        equal(
                true,
                request.call(() -> executor.submit(() -> whenWaiting(caller, () -> {}))).isDone());
        executor.shutdown();
    }

    private static void whenWaiting(Thread caller, Runnable action) {
        until(() -> caller.getState() == Thread.State.TIMED_WAITING);
        action.run();
    }
}
