package raftlock;

import java.util.List;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentMap;
import java.util.concurrent.ConcurrentSkipListMap;
import java.util.concurrent.Semaphore;
import java.util.function.Supplier;

/**
 * A client's background releases: Unlock calls that no thread waits for. Each completes or times
 * out within Call.CALL_TIMEOUT.
 */
final class Releases {
    /**
     * The limit on pending releases: four full Batch calls. More pile up only if the cluster cannot
     * keep up, so callers should slow down.
     */
    static final int PENDING_MAX = 1_024;

    private final Semaphore room = new Semaphore(PENDING_MAX, true);

    /**
     * For each lock name, a future that completes when all its releases have finished. A shared
     * lock can have several. The map takes no monitor.
     */
    private final ConcurrentMap<String, CompletableFuture<Void>> pending =
            new ConcurrentSkipListMap<>();

    /**
     * Starts a release, and blocks only at PENDING_MAX. The future never fails, because a lock that
     * cannot be released expires.
     */
    CompletableFuture<Void> start(String name, Supplier<CompletableFuture<?>> unlock) {
        room.acquireUninterruptibly();
        var ended = new CompletableFuture<Void>();
        var all = pending.merge(name, ended, CompletableFuture::allOf);
        all.thenRun(() -> pending.remove(name, all));
        unlock.get()
                .whenComplete(
                        (answer, error) -> {
                            room.release();
                            ended.complete(null);
                        });
        return ended;
    }

    /**
     * Completes when the currently pending releases of these locks have finished. Canceling the
     * future does not affect them.
     */
    CompletableFuture<Void> of(List<String> names) {
        return CompletableFuture.allOf(
                names.stream()
                        .map(pending::get)
                        .filter(Objects::nonNull)
                        .toArray(CompletableFuture<?>[]::new));
    }
}
