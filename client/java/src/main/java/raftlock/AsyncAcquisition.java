package raftlock;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.FutureTask;

/**
 * Runs an {@link Acquisition} on a thread of the client. Completing or canceling the future from
 * outside withdraws the request.
 */
final class AsyncAcquisition {
    private AsyncAcquisition() {}

    static CompletableFuture<Guard> start(Acquisition acquisition) {
        var result = new AcquisitionStage<Guard>();
        // Another thread completes the result, so that the interrupt that cancels this task cannot
        // reach a dependent stage.
        var task =
                new FutureTask<Void>(
                        () -> {
                            try {
                                var guard = acquisition.run();
                                Background.THREADS.execute(() -> deliver(guard, result));
                            } catch (InterruptedException | RuntimeException | Error failure) {
                                Background.THREADS.execute(
                                        () -> result.completeExceptionally(failure));
                            }
                        },
                        null);
        result.whenComplete((guard, error) -> task.cancel(true));
        Background.THREADS.execute(task);
        return result;
    }

    private static void deliver(Guard guard, AcquisitionStage<Guard> result) {
        try {
            if (!result.offer(guard)) {
                guard.close();
            }
        } catch (LockLostException lost) {
            // The loss is harmless, because the guard never reached the application.
        }
    }
}
