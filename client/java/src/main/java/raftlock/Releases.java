package raftlock;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Semaphore;
import java.util.function.Supplier;

/** The Unlock calls of one client that no thread waits for. Each is answered or given up within Call.PATIENCE. */
final class Releases {
    /** Four full Batch calls. More pile up only when the cluster cannot keep pace, and then callers should slow down. */
    static final int PENDING_MAX = 1_024;

    private final Semaphore room = new Semaphore(PENDING_MAX, true);
    /** By lock name. A shared lock can have several. */
    private final Map<String, Set<CompletableFuture<Void>>> pending = new HashMap<>();

    /** Blocks only at the bound. The future never fails: a lock that cannot be released expires. */
    CompletableFuture<Void> start(String name, Supplier<CompletableFuture<?>> unlock) {
        room.acquireUninterruptibly();
        var ended = new CompletableFuture<Void>();
        synchronized (this) {
            pending.computeIfAbsent(name, key -> new HashSet<>()).add(ended);
        }
        unlock.get().whenComplete((answer, error) -> {
            remove(name, ended);
            room.release();
            ended.complete(null);
        });
        return ended;
    }

    /** Completes when the releases of these names that are pending now are over. Cancelling it affects none of them. */
    synchronized CompletableFuture<Void> of(List<String> names) {
        var releases = new ArrayList<CompletableFuture<Void>>();
        for (var name : names) releases.addAll(pending.getOrDefault(name, Set.of()));
        return CompletableFuture.allOf(releases.toArray(CompletableFuture<?>[]::new));
    }

    private synchronized void remove(String name, CompletableFuture<Void> release) {
        var ofName = pending.get(name);
        ofName.remove(release);
        if (ofName.isEmpty()) pending.remove(name);
    }
}
