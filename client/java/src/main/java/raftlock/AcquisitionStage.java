package raftlock;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.BooleanSupplier;

/**
 * The future of `acquireAsync`, or a stage that depends on it. Giving up on any of them cancels
 * that future, because nobody would close its guard.
 */
final class AcquisitionStage<T> extends CompletableFuture<T> {
    /** The future of the guard. */
    private final AcquisitionStage<?> root;

    /** Used only in the root. */
    private volatile boolean isUnwanted;

    AcquisitionStage() {
        root = this;
    }

    private AcquisitionStage(AcquisitionStage<?> root) {
        this.root = root;
    }

    /** Completes the root. Returns false if the application has given up. */
    boolean offer(T guard) {
        return !isUnwanted && super.complete(guard);
    }

    @Override
    public <U> CompletableFuture<U> newIncompleteFuture() {
        return new AcquisitionStage<>(root);
    }

    @Override
    public boolean complete(T value) {
        return giveUp(() -> super.complete(value));
    }

    @Override
    public boolean completeExceptionally(Throwable error) {
        return giveUp(() -> super.completeExceptionally(error));
    }

    @Override
    public boolean cancel(boolean mayInterrupt) {
        return giveUp(() -> super.cancel(mayInterrupt));
    }

    @Override
    public T get() throws InterruptedException, ExecutionException {
        try {
            return super.get();
        } catch (InterruptedException interrupted) {
            return stopWaiting(interrupted);
        }
    }

    @Override
    public T get(long timeout, TimeUnit unit)
            throws InterruptedException, ExecutionException, TimeoutException {
        try {
            return super.get(timeout, unit);
        } catch (InterruptedException interrupted) {
            return stopWaiting(interrupted);
        } catch (TimeoutException late) {
            return stopWaiting(late);
        }
    }

    /** Withdraws the request and throws `reason`, unless this stage has completed meanwhile. */
    private <E extends Exception> T stopWaiting(E reason)
            throws E, InterruptedException, ExecutionException {
        if (root.withdraw() || !isDone()) {
            throw reason;
        }

        try {
            return super.get();
        } finally {
            if (reason instanceof InterruptedException) {
                Thread.currentThread().interrupt();
            }
        }
    }

    /**
     * Completes this stage before it cancels the root, which would fail the stage with another
     * error. The completion runs callbacks, so the flag rejects a grant that arrives meanwhile.
     */
    private boolean giveUp(BooleanSupplier completion) {
        root.isUnwanted = true;
        try {
            return completion.getAsBoolean();
        } finally {
            root.withdraw();
        }
    }

    private boolean withdraw() {
        return super.cancel(false);
    }
}
