package raftlock;

import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.function.Predicate;

/**
 * The idle connections to one address.
 *
 * <p>Behind a load balancer, each connection may lead to another server, so a new one replaces a
 * connection that returned UNAVAILABLE. The old one remains a spare until its replacement works:
 * during a full outage a Kubernetes Service rejects new connections, and keeps doing so for seconds
 * after the cluster is back. Calls alternate between spares and new connections.
 */
final class Connections {
    /**
     * The minimum time between two replacements, because each costs a TLS handshake on a server
     * that is busy with an election.
     */
    private static final long REPLACEMENT_INTERVAL = 100;

    /**
     * The idle timeout. It is shorter than the time after which NAT gateways silently drop a
     * connection.
     */
    private static final long IDLE_MAX = 60_000;

    /**
     * The idle timeout for a connection that has never sent a request. Servers close such a
     * connection after 5 seconds.
     */
    private static final long UNUSED_MAX = 3_000;

    private record Idle(Connection connection, long since) {
        boolean isExpired() {
            return Background.now() - since >= (connection.requests() == 0 ? UNUSED_MAX : IDLE_MAX);
        }
    }

    /** `ready` and `spares` both have the most recently used connection first. */
    private final Deque<Idle> ready = new ArrayDeque<>();

    private final Deque<Idle> spares = new ArrayDeque<>();
    private long nextReplacement;
    private boolean isSparesTurn;
    private boolean isSweeping;

    /**
     * Returns an idle connection that uses the current certificates `tls`, or null if the caller
     * must open a new one.
     */
    synchronized Connection take(Tls tls) {
        var connection = usable(ready, tls);
        if (connection != null || spares.isEmpty()) {
            return connection;
        }
        if (isSparesTurn || Background.now() < nextReplacement) {
            isSparesTurn = false;
            return usable(spares, tls);
        }
        isSparesTurn = true;
        nextReplacement = Background.now() + REPLACEMENT_INTERVAL;
        return null;
    }

    /** Takes back a connection that works, or that was opened and not needed. */
    synchronized void put(Connection connection) {
        while (connection.requests() == 1 && !spares.isEmpty()) {
            spares.remove().connection.close();
        }
        isSparesTurn = false;
        keep(ready, connection);
    }

    /**
     * Takes back a connection whose server cannot serve. The other idle ones probably lead to the
     * same server.
     */
    synchronized void putUnavailable(Connection connection) {
        if (connection.requests() > 1) {
            while (!ready.isEmpty()) {
                spares.addFirst(ready.removeLast());
            }
        } else if (connection.isReusable() && !spares.isEmpty()) {
            spares.removeLast().connection.close();
            isSparesTurn = false;
        }
        keep(spares, connection);
    }

    synchronized void closeIdle() {
        closeIf(idle -> true);
    }

    /**
     * Called after a timeout. Connections that have been idle since `time` may be dead too, and
     * each would waste an attempt.
     */
    synchronized void closeIdleSince(long time) {
        closeIf(idle -> idle.since <= time);
    }

    private void keep(Deque<Idle> list, Connection connection) {
        if (!connection.isReusable()) {
            connection.close();
            return;
        }
        list.addFirst(new Idle(connection, Background.now()));
        sweepLater();
    }

    private void sweepLater() {
        if (isSweeping || ready.isEmpty() && spares.isEmpty()) {
            return;
        }
        isSweeping = true;
        Background.at(Background.now() + IDLE_MAX / 2, this::sweep);
    }

    private synchronized void sweep() {
        closeIf(Idle::isExpired);
        isSweeping = false;
        sweepLater();
    }

    private static Connection usable(Deque<Idle> list, Tls tls) {
        for (var idle = list.poll(); idle != null; idle = list.poll()) {
            if (idle.connection.tls == tls && !idle.isExpired()) {
                return idle.connection;
            }
            idle.connection.close();
        }
        return null;
    }

    private void closeIf(Predicate<Idle> condition) {
        for (var list : List.of(ready, spares)) {
            for (var all = list.iterator(); all.hasNext(); ) {
                var idle = all.next();
                if (!condition.test(idle)) {
                    continue;
                }
                idle.connection.close();
                all.remove();
            }
        }
    }
}
