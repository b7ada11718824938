package raftlock;

import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;
import java.util.function.UnaryOperator;

/**
 * A value from files that can be replaced. They are read on another thread, one read at a time, so
 * a hung mount stalls no call. Invalid files are ignored, because they may be partially written.
 */
final class Reloading<T> implements Supplier<T> {
    /** How long callers wait for a read, counted from its start. A healthy disk is far faster. */
    private static final long READ_LIMIT = 250;

    private final UnaryOperator<T> reader;
    private final long interval;
    private volatile T value;
    private long lastRead = Background.now();

    /** Completes when the latest read has finished or timed out. */
    private CompletableFuture<Void> settled = CompletableFuture.completedFuture(null);

    private boolean isReading;
    private String warning = "";

    /** Why the last read failed, or null. */
    private volatile String failure;

    /**
     * `reader` receives the previous value. The constructor makes the first call, with null, and
     * propagates any exception.
     */
    Reloading(UnaryOperator<T> reader, long interval) {
        this.reader = reader;
        this.interval = interval;
        value = reader.apply(null);
    }

    /** Never waits. Starts a read if the last one began at least `interval` ago. */
    @Override
    public synchronized T get() {
        if (Background.now() - lastRead >= interval) {
            read();
        }
        return value;
    }

    /** The current contents of the files, unless reading them takes too long. */
    T fresh() {
        read().join();
        return value;
    }

    /** Waits until the value is at most `interval` old, unless reading the files takes too long. */
    void catchUp() {
        CompletableFuture<Void> pending;
        synchronized (this) {
            pending = Background.now() - lastRead >= interval ? read() : settled;
        }
        pending.join();
    }

    /** Text to append to an error: why the last read failed, or nothing if it succeeded. */
    String failureSuffix() {
        var why = failure;
        return why == null ? "" : "; cannot reload the credentials: " + why;
    }

    private synchronized CompletableFuture<Void> read() {
        if (isReading) {
            return settled;
        }
        isReading = true;
        lastRead = Background.now();
        var read = new CompletableFuture<Void>();
        settled = read;
        var overdue = Background.at(lastRead + READ_LIMIT, () -> read.complete(null));
        Background.THREADS.execute(
                () -> {
                    String problem = null;
                    try {
                        value = reader.apply(value);
                    } catch (RuntimeException invalid) {
                        problem = invalid.getMessage();
                    }
                    boolean isNews = endRead(problem);
                    overdue.cancel(false);
                    read.complete(null);
                    if (isNews) {
                        Background.LOG.log(
                                System.Logger.Level.WARNING,
                                problem + "; continuing with the previous credentials");
                    }
                });
        return read;
    }

    /**
     * Ends a read. Returns whether `problem` should be logged, because it differs from the last
     * one.
     */
    private synchronized boolean endRead(String problem) {
        isReading = false;
        failure = problem;
        if (problem == null || problem.equals(warning)) {
            return false;
        }
        warning = problem;
        return true;
    }
}
