package raftlock;

import java.util.ArrayDeque;
import java.util.Map;
import java.util.Queue;

/** Reports changes to one lock until closed. The watch fails over between servers automatically. */
public final class Watch implements AutoCloseable {
    /**
     * The number of unread states to buffer. A reader that falls further behind misses the oldest
     * ones.
     */
    private static final int STATES_MAX = 64;

    private final String name;
    private final Subscription subscription;
    private final Queue<LockState> states = new ArrayDeque<>();
    private LockState last;
    private String cluster = "";
    private long revision;

    Watch(RaftLock client, String name) {
        this.name = name;
        subscription = new Subscription(client);
        subscription.start(
                new Subscription.Lines(client.cluster, Map.of("resourceId", name)) {
                    @Override
                    void line(Json line, String clusterId, int stream) {
                        subscription.update(() -> takeLine(line, clusterId));
                    }
                });
    }

    /**
     * Blocks until the next state is available. Short-lived states may be skipped.
     *
     * @return the current state on the first call, then the new state after each change
     * @throws RaftLockException if the server rejects the watch, or the watch is closed
     * @throws InterruptedException if the thread is interrupted, in which case the watch stays open
     */
    public LockState next() throws InterruptedException {
        return subscription.take(states::poll);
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
        return "Watch[name=" + name + "]";
    }

    private void takeLine(Json line, String clusterId) {
        // After a failover, the new server may lag behind the previous one.
        if (cluster.equals(clusterId) && line.number("revision") < revision) {
            return;
        }
        for (var lock : line.get("locks").items()) {
            cluster = clusterId;
            revision = line.number("revision");
            offer(LockState.of(lock));
        }
    }

    private void offer(LockState state) {
        if (state.equals(last)) {
            return;
        }
        last = state;
        if (states.size() == STATES_MAX) {
            states.remove();
        }
        states.add(state);
    }
}
