package raftlock;

import java.io.IOException;
import java.net.InetAddress;
import java.security.GeneralSecurityException;
import java.util.List;
import java.util.function.Consumer;

/**
 * One server address. It has separate pools, so that waits cannot starve other calls, and nothing
 * can starve Renew and Unlock.
 */
final class Server {
    /**
     * The number of concurrent calls per pool: enough for 1,000 renewals per second at 60 ms each.
     */
    static final int CALLS_MAX = 64;

    /**
     * Each waiting call needs a connection. Servers limit the connections per client address, and
     * renewals need some of them.
     */
    static final int WAITS_MAX = 1_024;

    final Endpoint endpoint;

    /** Null in the placeholder for an endpoint that has not been resolved yet. */
    final InetAddress address;

    final Pool leases = new Pool(Background.LEASES, CALLS_MAX);
    final Pool calls = new Pool(Background.THREADS, CALLS_MAX);
    final Pool waits = new Pool(Background.THREADS, WAITS_MAX);
    final Connections probes = new Connections();
    final Health health;
    final Batcher batchedTries;
    final Batcher batchedWaits;
    final Batcher batchedUnlocks;
    final Batcher batchedRenewals;

    /** Until this time, the server gets only unary calls. */
    volatile long refusesBatchesUntil;

    /**
     * The longest wait that the server accepts: the cluster's wait_ms_max limit, which an operator
     * can lower.
     */
    volatile long waitMax = 600_000;

    /** Whether the server has executed a request since its last failure was reported. */
    volatile boolean isInUse;

    /**
     * The cluster ID that the server last reported. Empty if it did not respond, and null if
     * untried. Guarded by the cluster's monitor.
     */
    String reportedId;

    volatile String failure;
    volatile long failedAt = -Background.NEVER;

    private final Cluster cluster;

    /** Null unless the server has reported that it is alone. */
    private Survey survey;

    Server(Cluster cluster, Endpoint endpoint, InetAddress address) {
        this.cluster = cluster;
        this.endpoint = endpoint;
        this.address = address;
        health = new Health(cluster, this);
        batchedTries = new Batcher(cluster, this, "lock", calls);
        batchedWaits = new Batcher(cluster, this, "lock", waits);
        batchedUnlocks = new Batcher(cluster, this, "unlock", leases);
        batchedRenewals = new Batcher(cluster, this, "renew", leases);
        failure = address == null ? "DNS lookup has not finished" : "no response yet";
    }

    /**
     * Returns an idle connection, or opens one. `dialling` receives a new connection before it
     * opens, so that the caller can time it.
     */
    Connection connect(Connections idle, Consumer<Connection> dialling)
            throws IOException, GeneralSecurityException {
        var tls = cluster.credentials.tls();
        var connection = idle.take(tls);
        if (connection != null) {
            connection.headers = cluster.requestHeaders();
            return connection;
        }
        cluster.setup.begin();
        try {
            connection = new Connection(endpoint, address, tls, cluster.setup);
            dialling.accept(connection);
            connection.open();
            health.connected(connection.roundTrip());
            connection.headers = cluster.requestHeaders();
            return connection;
        } catch (IOException | GeneralSecurityException | RuntimeException error) {
            if (connection != null) {
                connection.close();
            }
            throw error;
        } finally {
            cluster.setup.end();
        }
    }

    /** Starts a survey, unless there is already one for this cluster ID. */
    synchronized Survey survey(String clusterId, String name) {
        if (survey == null || !survey.clusterId.equals(clusterId)) {
            survey = new Survey(cluster, this, clusterId, name);
            survey.start();
        }
        return survey;
    }

    boolean takesBatches() {
        return Background.now() >= refusesBatchesUntil;
    }

    void closeIdle() {
        for (var idle : List.of(leases.connections, calls.connections, waits.connections, probes)) {
            idle.closeIdle();
        }
    }
}
