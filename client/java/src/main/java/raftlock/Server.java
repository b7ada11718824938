package raftlock;

import java.io.IOException;
import java.net.InetAddress;
import java.security.GeneralSecurityException;
import java.util.List;
import java.util.function.Consumer;

/** One address of an endpoint. Waits cannot starve other calls, and nothing can starve Renew and Unlock. */
final class Server {
    /** Enough for 1,000 renewals a second at 60 ms each. */
    static final int CALLS_MAX = 64;
    /** Each wait has a connection. A server takes only so many from one address, and renewals need some. */
    private static final int WAITS_MAX = 1_024;

    final Endpoint endpoint;
    /** Null: it stands for an endpoint that was not looked up yet. */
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
    /** Until then it gets only unary calls. */
    volatile long refusesBatchesUntil;
    /** Until then it is asked without answerMs. */
    volatile long refusesPartsUntil;
    /** The longest wait that it takes: the cluster's limit wait_ms_max, which can be lowered. */
    volatile long waitMax = 600_000;
    /** Whether it has executed a request since its last failure was reported. */
    volatile boolean isInUse;
    /** The cluster that it named last. Empty if it was silent, null if it was not asked. The cluster's monitor guards it. */
    String named;
    volatile String failure;

    private final Cluster cluster;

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

    /** An idle connection, or a new one. `dialling` gets a new one before it is opened, to observe its silence. */
    Connection connect(Connections idle, Consumer<Connection> dialling) throws IOException, GeneralSecurityException {
        var tls = cluster.credentials.tls();
        var connection = idle.take(tls);
        if (connection != null) return connection;
        cluster.setup.begin();
        try {
            connection = new Connection(endpoint, address, tls, cluster.setup);
            dialling.accept(connection);
            connection.open();
            health.connected(connection.roundTrip());
            return connection;
        } catch (IOException | GeneralSecurityException | RuntimeException error) {
            if (connection != null) connection.close();
            throw error;
        } finally {
            cluster.setup.end();
        }
    }

    boolean takesBatches() {
        return Background.now() >= refusesBatchesUntil;
    }

    void closeIdle() {
        for (var idle : List.of(leases.connections, calls.connections, waits.connections, probes)) idle.closeIdle();
    }
}
