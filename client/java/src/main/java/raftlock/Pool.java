package raftlock;

import java.util.HashSet;
import java.util.NavigableMap;
import java.util.Set;
import java.util.TreeMap;

/**
 * A bounded number of threads for one kind of call at one address, and the connections that they
 * use.
 */
final class Pool {
    final Connections connections = new Connections();

    private final Workers workers;
    private final int size;

    /**
     * The queued tasks, at most one per call, ordered by call number. A retry therefore runs before
     * newer calls. If it went to the back of a long queue, one renewal could time out there again
     * and again.
     */
    private final NavigableMap<Long, Runnable> queue = new TreeMap<>();

    private final Set<Runnable> running = new HashSet<>();

    /**
     * Tasks that are still running, but no longer occupy a slot. There are at most `size` of them.
     */
    private final Set<Runnable> overdue = new HashSet<>();

    private int free;
    private volatile int threads;

    Pool(Workers workers, int size) {
        this.workers = workers;
        this.size = size;
        free = size;
    }

    void submit(long call, Runnable task) {
        synchronized (this) {
            queue.put(call, task);
            if (free == 0) {
                return;
            }
            free--;
            count();
        }
        workers.execute(this::work);
    }

    /** How many threads are in use, overdue ones included. Takes no lock. */
    int threads() {
        return threads;
    }

    /** Removes a queued task. Returns false if it has already started. */
    synchronized boolean withdraw(long call, Runnable task) {
        return queue.remove(call, task);
    }

    /**
     * Gives the slot of a running task to the next one. Otherwise attempts that hang on dead
     * connections would block their retries.
     */
    void markOverdue(Runnable task) {
        synchronized (this) {
            if (overdue.size() == size || !running.remove(task)) {
                return;
            }
            overdue.add(task);
            count();
        }
        workers.execute(this::work);
    }

    private void work() {
        for (var task = next(null); task != null; task = next(task)) {
            Workers.run(task);
        }
    }

    private synchronized Runnable next(Runnable finished) {
        boolean wasOverdue = overdue.remove(finished);
        running.remove(finished);
        if (wasOverdue || queue.isEmpty()) {
            if (!wasOverdue) {
                free++;
            }
            count();
            return null;
        }
        var task = queue.pollFirstEntry().getValue();
        running.add(task);
        return task;
    }

    private void count() {
        threads = size - free + overdue.size();
    }
}
