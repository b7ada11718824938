package raftlock;

import java.util.ArrayDeque;
import java.util.Map;
import java.util.Queue;

/** Reports changes to one lock until closed. The watch fails over between servers automatically. */
public final class Watch implements AutoCloseable {
    private static final long POLL_INTERVAL = 1_000;

    /**
     * A server without Watch is polled instead. After this many polls Watch is tried again, in case
     * the server was upgraded.
     */
    private static final int POLLS_MAX = 60;

    /**
     * The number of unread states to buffer. A reader that falls further behind misses the oldest
     * ones.
     */
    private static final int STATES_MAX = 64;

    private final RaftLock client;
    private final Map<String, String> request;
    private final Subscription subscription;
    private final Queue<LockState> states = new ArrayDeque<>();
    private LockState last;
    private String cluster = "";
    private long revision;

    Watch(RaftLock client, String name) {
        this.client = client;
        request = Map.of("resourceId", name);
        subscription = new Subscription(client);
        stream();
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
        return "Watch[name=" + request.get("resourceId") + "]";
    }

    private void stream() {
        subscription
                .start(
                        new Subscription.Lines(client.cluster, request) {
                            @Override
                            void line(Json line, String clusterId, int stream) {
                                subscription.update(() -> takeLine(line, clusterId));
                            }
                        })
                .whenCompleteAsync(
                        (never, error) -> {
                            if (error instanceof Failure failure
                                    && failure.code.equals("unimplemented")) {
                                poll(POLLS_MAX);
                            } else {
                                subscription.end(Failure.toError(error));
                            }
                        },
                        Background.THREADS);
    }

    private void poll(int left) {
        subscription
                .start(new Call(client.cluster, "GetLock", request))
                .thenAcceptAsync(
                        answer -> {
                            subscription.update(() -> offer(LockState.of(answer.json())));
                            Runnable next = left == 0 ? this::stream : () -> poll(left - 1);
                            Background.at(
                                    Background.now() + POLL_INTERVAL,
                                    () -> Background.THREADS.execute(next));
                        },
                        Background.THREADS)
                .whenCompleteAsync(
                        (nothing, error) -> {
                            if (error != null) {
                                subscription.end(Failure.toError(error.getCause()));
                            }
                        },
                        Background.THREADS);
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
