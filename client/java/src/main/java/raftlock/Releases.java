package raftlock;

import java.util.List;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentMap;
import java.util.concurrent.ConcurrentSkipListMap;
import java.util.concurrent.Semaphore;
import java.util.function.Supplier;

/** The Unlock calls of one client that no thread waits for. Each is answered or given up within Call.PATIENCE. */
final class Releases {
    /** Four full Batch calls. More pile up only when the cluster cannot keep pace, and then callers should slow down. */
    static final int PENDING_MAX = 1_024;

    private final Semaphore room = new Semaphore(PENDING_MAX, true);
    /** By lock name: completes when all releases of that name are over. A shared lock can have several. The map takes no monitor. */
    private final ConcurrentMap<String, CompletableFuture<Void>> pending = new ConcurrentSkipListMap<>();

    /** Blocks only at the bound. The future never fails: a lock that cannot be released expires. */
    CompletableFuture<Void> start(String name, Supplier<CompletableFuture<?>> unlock) {
        room.acquireUninterruptibly();
        var ended = new CompletableFuture<Void>();
        var all = pending.merge(name, ended, CompletableFuture::allOf);
        all.thenRun(() -> pending.remove(name, all));
        unlock.get().whenComplete((answer, error) -> {
            room.release();
            ended.complete(null);
        });
        return ended;
    }

    /** Completes when the releases of these names that are pending now are over. Cancelling it affects none of them. */
    CompletableFuture<Void> of(List<String> names) {
        return CompletableFuture.allOf(names.stream().map(pending::get).filter(Objects::nonNull).toArray(CompletableFuture<?>[]::new));
    }
}
