package raftlock;

import java.io.IOException;
import java.security.GeneralSecurityException;
import java.util.Map;
import java.util.concurrent.atomic.AtomicLong;

/**
 * Sends a busy client's new calls to the leader, if the leader is one of the client's servers.
 * Takes no monitor on a caller's thread.
 */
final class LeaderSearch {
    /** A client searches for the leader only after this many grants within BUSY_WINDOW. */
    private static final long BUSY_GRANTS = 100;

    private static final long BUSY_WINDOW = 15_000;

    /**
     * The minimum time between searches. Jitter of up to 100% keeps a fleet from moving all at
     * once.
     */
    private static final long SEARCH_PAUSE = 5_000;

    /** How long searches skip a server that has failed, so that the client does not flap. */
    private static final long AVOID_FAILED = 45_000;

    private static final Response NO_RESPONSE = new Response(0, "", "");

    /** The number of grants in the window that ends at `windowEnd`. */
    private final AtomicLong grants = new AtomicLong();

    private final AtomicLong windowEnd = new AtomicLong();

    /** The earliest time for the next search. NEVER during a search, so that only one runs. */
    private final AtomicLong searchDue = new AtomicLong();

    /** Counts a grant, and starts a search if one is due. */
    void countGrant(Cluster cluster, String name) {
        long now = Background.now();
        long dueAt = searchDue.get();
        boolean isBusy = countInWindow(now) >= BUSY_GRANTS;
        if (!isBusy || cluster.size() < 2 || now < dueAt) {
            return;
        }

        if (!searchDue.compareAndSet(dueAt, Background.NEVER)) {
            return; // Another thread has started the search.
        }
        Background.THREADS.execute(
                () -> {
                    findLeader(cluster, cluster.current(), name);
                    searchDue.set(
                            Background.now() + SEARCH_PAUSE / 2 + Background.around(SEARCH_PAUSE));
                });
    }

    /** Adds a grant to the window, or to a new one if it has ended. Returns the new count. */
    private long countInWindow(long now) {
        long end = windowEnd.get();
        if (now >= end) {
            // Only one of the threads that see the window end may reset the count.
            boolean isFirst = windowEnd.compareAndSet(end, now + BUSY_WINDOW);
            if (isFirst) {
                grants.set(0);
            }
        }
        return grants.incrementAndGet();
    }

    /** If `from` is a follower, probes the other servers in turn, and moves to the leader. */
    private static void findLeader(Cluster cluster, Server from, String name) {
        var own = probeLeader(cluster, from, name);
        boolean isFollower = !own.isOk() && own.failure().reason.equals("NOT_LEADER");
        if (!isFollower) {
            return;
        }

        for (var server : cluster.servers()) {
            boolean failedRecently = Background.now() < server.failedAt + AVOID_FAILED;
            if (server == from || failedRecently || cluster.isClosed) {
                continue;
            }

            var response = confirmLeader(cluster, server, name);
            if (!response.isOk()) {
                continue;
            }

            boolean hasMoved = cluster.moveToLeader(from, server, response.cluster());
            if (hasMoved) {
                return;
            }
        }
    }

    /**
     * Probes a server up to three times, because behind a load balancer, one connection may reach
     * the leader by chance. Returns the last response, which is OK only if all were.
     */
    private static Response confirmLeader(Cluster cluster, Server server, String name) {
        var response = probeLeader(cluster, server, name);
        for (int again = 0; again < 2 && response.isOk(); again++) {
            response = probeLeader(cluster, server, name);
        }
        return response;
    }

    /**
     * Reads a lock without forwarding, which succeeds only on the leader. Uses its own connection,
     * so that no call is affected.
     */
    static Response probeLeader(Cluster cluster, Server server, String name) {
        if (server.address == null) {
            return NO_RESPONSE;
        }

        var connection =
                new Connection(
                        server.endpoint, server.address, cluster.credentials.tls(), cluster.setup);
        // Reads have no timeout of their own. Closing the connection ends a blocked one.
        var timer = Background.at(Background.now() + Call.ATTEMPT_TIMEOUT, connection::close);
        try {
            connection.headers = "raftlock-no-forward: 1\r\n";
            cluster.setup.begin();
            try {
                connection.open();
            } finally {
                cluster.setup.end();
            }
            server.health.connected(connection.roundTrip());

            // The fencing token keeps the response small.
            var request = Json.write(Map.of("resourceId", name, "fencingToken", 1));
            return connection.post("GetLock", cluster.credentials.cachedToken(), request, null);
        } catch (IOException | GeneralSecurityException | RuntimeException unreachable) {
            return NO_RESPONSE;
        } finally {
            timer.cancel(false);
            connection.close();
        }
    }
}
