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
 * Groups the operations of one kind for one server into Batch calls. Kinds are never mixed, so that
 * a buffering proxy cannot hold a release or a renewal behind a wait.
 *
 * <ul>
 *   <li>Operations are queued only while FRESH_MAX calls are "fresh": just started, and without a
 *       result. A call that waits for a lock on the server soon stops being fresh.
 *   <li>Each call takes a thread of the pool, which bounds the calls in flight. An attempt that
 *       stays queued for too long withdraws.
 *   <li>No operation is called under the monitor, because calls take their own monitor first.
 * </ul>
 */
final class Batcher {
    /** The server's limit. */
    static final int OPERATIONS_MAX = 256;

    /**
     * The server accepts 64 KiB. The margin is for numeric fields that grow between queuing and
     * sending.
     */
    private static final int BYTES_MAX = 56 << 10;

    /** One call that is being committed, and one behind it. */
    private static final int FRESH_MAX = 2;

    /**
     * How long a call is fresh, and so the longest that an operation is queued. About the duration
     * of one commit.
     */
    private static final long FRESH_NANOS = 2_000_000;

    /**
     * Queue keys for {@link Pool}. They are negative, so that Batch calls run before unary calls
     * and never collide with their keys.
     */
    private static final AtomicLong NUMBERS = new AtomicLong();

    private record Fresh(Batch batch, long until) {}

    /** The JSON field name of this kind of operation, in both the request and the result. */
    final String kind;

    final Pool pool;

    /**
     * The number of attempts that are queued or in flight. Each attempt decrements it when it
     * finishes.
     */
    final AtomicInteger open = new AtomicInteger();

    private final Cluster cluster;
    private final Server server;
    private final long number = NUMBERS.decrementAndGet();
    private final Set<Batch.Operation> queue = new LinkedHashSet<>();

    /** The fresh calls, oldest first. */
    private final Deque<Fresh> fresh = new ArrayDeque<>();

    /** Whether a call has been started that has not yet run `collect`. */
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
        if (!isCollecting) {
            startCall();
        }
    }

    /** Removes a queued operation. Returns false if a call has already taken it. */
    synchronized boolean withdraw(Batch.Operation operation) {
        return queue.remove(operation);
    }

    /**
     * Waits until another call may be sent, and returns its operations. An oversized operation gets
     * a call of its own.
     */
    synchronized List<Batch.Operation> collect(Batch batch) {
        awaitTurn();
        var operations = new ArrayList<Batch.Operation>();
        int bytes = 0;
        for (var queued = queue.iterator();
                queued.hasNext() && operations.size() < OPERATIONS_MAX; ) {
            var operation = queued.next();
            bytes += operation.bytes() + 1;
            if (bytes > BYTES_MAX && !operations.isEmpty()) {
                break;
            }
            operations.add(operation);
            queued.remove();
        }
        fresh.add(new Fresh(batch, System.nanoTime() + FRESH_NANOS));
        isCollecting = false;
        if (!queue.isEmpty()) {
            startCall();
        }
        return operations;
    }

    /** Called when a call gets its first result or ends. It is then no longer fresh. */
    synchronized void progressed(Batch batch) {
        if (fresh.removeIf(call -> call.batch == batch)) {
            notifyAll();
        }
    }

    private void startCall() {
        isCollecting = true;
        pool.submit(number, new Batch(cluster, server, this));
    }

    private void awaitTurn() {
        while (fresh.size() >= FRESH_MAX) {
            long left = fresh.element().until - System.nanoTime();
            try {
                if (left > 0) {
                    TimeUnit.NANOSECONDS.timedWait(this, left);
                } else {
                    fresh.remove();
                }
            } catch (InterruptedException early) {
                fresh.remove();
            }
        }
    }
}
