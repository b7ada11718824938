package raftlock;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;

/**
 * Groups the operations of one kind for one server into Batch calls. Kinds are never mixed, so that a buffering proxy cannot hold a
 * release or a renewal behind a wait.
 *
 * <ul>
 * <li>Operations wait for each other only while FRESH_MAX calls are fresh: just begun, and without a result. A call that is parked on
 *     the server soon stops being fresh.
 * <li>Each call takes a thread of the pool, which bounds the calls in flight. An attempt that stays queued for too long withdraws.
 * <li>No operation is called under the monitor, because calls take their own monitor first.
 * </ul>
 */
final class Batcher {
    /** The server's limit. */
    static final int OPERATIONS_MAX = 256;

    /** The server takes 64 KiB. The rest is for numbers that grow between queuing and sending. */
    private static final int BYTES_MAX = 56 << 10;
    /** One call that is being committed, and one behind it. */
    private static final int FRESH_MAX = 2;
    /** About one commit, and so the longest that an operation waits for others. */
    private static final long FRESH_NANOS = 2_000_000;
    /** Negative, so that in a pool a Batch call goes before unary calls, and replaces none. */
    private static final AtomicLong NUMBERS = new AtomicLong();

    private record Fresh(Batch batch, long until) {}

    /** The field of a BatchOperation and of its result. */
    final String kind;
    final Pool pool;
    /** The attempts that are queued or unanswered. Each subtracts itself when it is over. */
    final AtomicInteger open = new AtomicInteger();

    private final Cluster cluster;
    private final Server server;
    private final long number = NUMBERS.decrementAndGet();
    private final Set<Batch.Operation> queue = new LinkedHashSet<>();
    /** The oldest first. */
    private final Deque<Fresh> fresh = new ArrayDeque<>();
    /** Whether a call is on its way to `collect`. */
    private boolean isCollecting;

    Batcher(Cluster cluster, Server server, String kind, Pool pool) {
        this.cluster = cluster;
        this.server = server;
        this.kind = kind;
        this.pool = pool;
    }

    synchronized void submit(Batch.Operation operation) {
        open.incrementAndGet();
        queue.add(operation);
        if (!isCollecting) startCall();
    }

    /** False if a call has taken the operation. */
    synchronized boolean withdraw(Batch.Operation operation) {
        return queue.remove(operation);
    }

    /** Waits for the turn of this call, and returns its operations. An oversized operation travels alone. */
    synchronized List<Batch.Operation> collect(Batch batch) {
        awaitTurn();
        var operations = new ArrayList<Batch.Operation>();
        int bytes = 0;
        for (var queued = queue.iterator(); queued.hasNext() && operations.size() < OPERATIONS_MAX;) {
            var operation = queued.next();
            bytes += operation.bytes() + 1;
            if (bytes > BYTES_MAX && !operations.isEmpty()) break;
            operations.add(operation);
            queued.remove();
        }
        fresh.add(new Fresh(batch, System.nanoTime() + FRESH_NANOS));
        isCollecting = false;
        if (!queue.isEmpty()) startCall();
        return operations;
    }

    /** The call has a result, or is over. */
    synchronized void progressed(Batch batch) {
        if (fresh.removeIf(call -> call.batch == batch)) notifyAll();
    }

    private void startCall() {
        isCollecting = true;
        pool.submit(number, new Batch(cluster, server, this));
    }

    private void awaitTurn() {
        while (fresh.size() >= FRESH_MAX) {
            long left = fresh.element().until - System.nanoTime();
            try {
                if (left > 0) TimeUnit.NANOSECONDS.timedWait(this, left);
                else fresh.remove();
            } catch (InterruptedException early) {
                fresh.remove();
            }
        }
    }
}
