package raftlock;

import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;

/**
 * Reports changes to all locks under a prefix until closed. The watch fails over between servers
 * automatically, and then reports the locks that became free in the meantime. It keeps only the
 * newest unread state of each lock, so a slow reader needs no extra memory.
 */
public final class PrefixWatch implements AutoCloseable {
    /**
     * The new state of a lock.
     *
     * @param name the lock name
     * @param state the state, which has no holders if the lock became free
     */
    public record Change(String name, LockState state) {}

    private static final LockState FREE = new LockState(List.of(), 0, 0);

    private final String prefix;
    private final Subscription subscription;

    /** The last state returned to the reader for each lock that is not free. */
    private final Map<String, LockState> reported = new HashMap<>();

    /** The states that differ from `reported`, oldest first. */
    private final Map<String, LockState> unread = new LinkedHashMap<>();

    /** Known locks that the current stream has not listed yet. */
    private final Set<String> unlisted = new HashSet<>();

    private int currentStream;

    PrefixWatch(RaftLock client, String prefix) {
        this.prefix = prefix;
        var request = Map.of("prefix", prefix);
        subscription = new Subscription(client);
        subscription.start(
                new Subscription.Lines(client.cluster, request) {
                    @Override
                    void line(Json line, String clusterId, int stream) {
                        subscription.update(() -> takeLine(line, stream));
                    }
                });
    }

    /**
     * Blocks until the next change is available. Short-lived states may be skipped.
     *
     * @return first the state of each existing lock, then each change
     * @throws RaftLockException if the server rejects the watch, or the watch is closed
     * @throws InterruptedException if the thread is interrupted, in which case the watch stays open
     */
    public Change next() throws InterruptedException {
        return subscription.take(this::poll);
    }

    /**
     * Closes the watch. A thread blocked in {@link #next()} gets an exception of kind {@code
     * CLOSED}.
     */
    @Override
    public void close() {
        subscription.close();
    }

    @Override
    public String toString() {
        return "PrefixWatch[prefix=" + prefix + "]";
    }

    private Change poll() {
        if (unread.isEmpty()) {
            return null;
        }
        var name = unread.keySet().iterator().next();
        var state = unread.remove(name);
        if (state.equals(FREE)) {
            reported.remove(name);
        } else {
            reported.put(name, state);
        }
        return new Change(name, state);
    }

    /**
     * A server catches up with the leader before it starts a stream, so a newer stream never goes
     * back in time.
     */
    private void takeLine(Json line, int stream) {
        if (stream < currentStream) {
            return;
        }
        if (stream > currentStream) {
            currentStream = stream;
            unlisted.clear();
            unlisted.addAll(reported.keySet());
            unlisted.addAll(unread.keySet());
        }
        for (var lock : line.get("locks").items()) {
            unlisted.remove(lock.text("resourceId"));
            offer(lock.text("resourceId"), LockState.of(lock));
        }
        if (!line.is("complete") || unlisted.isEmpty()) {
            return;
        }
        unlisted.forEach(name -> offer(name, FREE));
        unlisted.clear();
    }

    private void offer(String name, LockState state) {
        if (state.equals(reported.getOrDefault(name, FREE))) {
            unread.remove(name);
        } else {
            unread.put(name, state);
        }
    }
}
