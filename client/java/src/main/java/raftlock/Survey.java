package raftlock;

import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/**
 * Asks a client's other addresses for their cluster IDs, after one server has reported that it is
 * alone in its cluster. Servers that were started without seeds would each grant the same lock.
 */
final class Survey {
    /** How long the other addresses have to respond, unless the connect timeout is short. */
    private static final long TIMEOUT = 500;

    /** The cluster ID of the lone server. */
    final String clusterId;

    /** Why the lone server must be skipped. Empty if no other address reported a different ID. */
    final CompletableFuture<Optional<Failure>> objection = new CompletableFuture<>();

    private final Cluster cluster;
    private final Server lone;

    /** A lock name for the probes. */
    private final String name;

    Survey(Cluster cluster, Server lone, String clusterId, String name) {
        this.cluster = cluster;
        this.lone = lone;
        this.clusterId = clusterId;
        this.name = name;
    }

    void start() {
        Runnable end = () -> objection.complete(Optional.empty());
        long timeout = Math.min(TIMEOUT, cluster.setup.connectTimeout / 2);
        Background.at(Background.now() + Math.max(timeout, cluster.silenceMin), end);

        var endpoints = cluster.servers().stream().map(server -> server.endpoint).distinct();
        var probes =
                endpoints
                        .map(
                                endpoint ->
                                        cluster.lookUp(endpoint)
                                                .thenCompose(first -> askAll(endpoint)))
                        .toArray(CompletableFuture<?>[]::new);
        CompletableFuture.allOf(probes).whenComplete((all, unresolved) -> end.run());
    }

    private CompletableFuture<Void> askAll(Endpoint endpoint) {
        var probes =
                cluster.servers().stream()
                        .filter(server -> server.endpoint == endpoint && server != lone)
                        .map(
                                server ->
                                        CompletableFuture.runAsync(
                                                () -> ask(server), Background.THREADS))
                        .toArray(CompletableFuture<?>[]::new);
        return CompletableFuture.allOf(probes);
    }

    private void ask(Server other) {
        var otherId = LeaderSearch.probeLeader(cluster, other, name).cluster();
        if (otherId.isEmpty() || otherId.equals(clusterId)) {
            return;
        }

        var address = other.endpoint.toString();
        if (other.endpoint == lone.endpoint) {
            address += " (" + other.address.getHostAddress() + ")";
        }
        var why =
                "server is alone in cluster %s, but %s belongs to cluster %s; start the servers as one cluster with --seeds, or list only one of them"
                        .formatted(clusterId, address, otherId);
        objection.complete(Optional.of(new Failure("unavailable", "", why, 0)));
    }
}
