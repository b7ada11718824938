package raftlock;

import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.RunnableScheduledFuture;
import java.util.concurrent.ScheduledFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** Keeps the lock held while a future that the work of `call` has returned is running. */
final class ReturnedFuture {
    /** How often the wait checks a guard, which may not interrupt it. A Future has no callback. */
    private static final long CHECK_INTERVAL = 50;

    private ReturnedFuture() {}

    /** Waits for `value` if it is a pending future. */
    static void await(Object value, Guard guard) throws InterruptedException {
        if (value instanceof CompletionStage<?> stage) {
            // A stage need not be a Future, and a minimal one rejects the methods of Future.
            var ended = new CompletableFuture<Void>();
            stage.whenComplete(
                    (result, error) -> {
                        if (error == null) {
                            ended.complete(null);
                        } else {
                            ended.completeExceptionally(error);
                        }
                    });
            awaitEnd(ended, guard);
        } else if (value instanceof Future<?> future) {
            rejectIfScheduled(future);
            awaitEnd(future, guard);
        }
    }

    private static void rejectIfScheduled(Future<?> future) {
        if (!(future instanceof ScheduledFuture<?>) || future.isDone()) {
            return;
        }

        // A scheduled executor also returns a ScheduledFuture from `submit`.
        boolean runsNow =
                future instanceof RunnableScheduledFuture<?> task
                        && !task.isPeriodic()
                        && task.getDelay(TimeUnit.NANOSECONDS) <= 0;
        if (runsNow) {
            return;
        }

        future.cancel(false);
        throw RaftLockException.invalid(
                "the work returned a ScheduledFuture, whose task would run without the lock, so it was canceled; acquire the lock inside the task");
    }

    private static void awaitEnd(Future<?> future, Guard guard) throws InterruptedException {
        try {
            while (!endsSoon(future)) {
                guard.check();
            }
        } catch (InterruptedException | RaftLockException stopped) {
            // A canceled task may keep running, so its lock must not be released.
            future.cancel(true);
            guard.letExpire(stopped);
            throw stopped;
        }
        if (mayStillRun(future)) {
            guard.letExpire(null);
        }
    }

    /** A timeout or a cancellation completes a future without ending its task. */
    private static boolean mayStillRun(Future<?> done) {
        // In an interrupted thread, some futures throw from `get` even though they are done.
        boolean wasInterrupted = Thread.interrupted();
        try {
            done.get();
            return false;
        } catch (ExecutionException failed) {
            return failed.getCause() instanceof TimeoutException
                    || failed.getCause() instanceof CancellationException;
        } catch (CancellationException canceled) {
            return true;
        } catch (InterruptedException interrupted) {
            wasInterrupted = true;
            return true;
        } finally {
            if (wasInterrupted) {
                Thread.currentThread().interrupt();
            }
        }
    }

    private static boolean endsSoon(Future<?> future) throws InterruptedException {
        try {
            if (!future.isDone()) {
                future.get(CHECK_INTERVAL, TimeUnit.MILLISECONDS);
            }
            return true;
        } catch (ExecutionException | CancellationException failed) {
            return true; // The caller gets the future, and with it the failure.
        } catch (TimeoutException running) {
            return false;
        }
    }
}
