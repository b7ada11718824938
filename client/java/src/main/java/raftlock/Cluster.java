package raftlock;

import java.net.InetAddress;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Collectors;

/** Which server to ask, and whether it belongs to the client's cluster. Each address of a DNS name is a server. */
final class Cluster {
    /** Nine voters, each with IPv4 and IPv6. */
    private static final int ADDRESSES_MAX = 18;
    /** Enough for 1,000 renewals a second at 60 ms each. */
    private static final int CALLS_MAX = 64;
    /** Each wait has a connection. A server takes only so many from one address, and renewals need some. */
    private static final int WAITS_MAX = 1_024;

    /** One address of an endpoint. Waits cannot starve other calls, and nothing can starve Renew and Unlock. */
    final class Server {
        final Endpoint endpoint;
        /** Null: it stands for an endpoint that was not looked up yet. */
        final InetAddress address;
        final Pool leases;
        final Pool calls;
        final Pool waits;
        /** Until then it is asked without answerMs. */
        volatile long refusesPartsUntil;
        /** The longest wait that it takes: the cluster's limit wait_ms_max, which can be lowered. */
        volatile long waitMax = 600_000;
        /** The cluster that it named last. Empty if it was silent, null if it was not asked. */
        private String named;
        private String failure = "no answer yet";

        Server(Endpoint endpoint, InetAddress address) {
            this.endpoint = endpoint;
            this.address = address;
            leases = new Pool(endpoint, address, credentials, CALLS_MAX);
            calls = new Pool(endpoint, address, credentials, CALLS_MAX);
            waits = new Pool(endpoint, address, credentials, WAITS_MAX);
        }
    }

    /** How many leases live. */
    final AtomicInteger held = new AtomicInteger();
    volatile boolean wasReached;

    private final Credentials credentials;
    private final List<Server> servers = new ArrayList<>();
    private final Set<Endpoint> lookups = ConcurrentHashMap.newKeySet();
    private Server current;
    private String id;

    Cluster(List<Endpoint> endpoints, Credentials credentials) {
        this.credentials = credentials;
        for (var endpoint : endpoints) servers.add(new Server(endpoint, null));
        current = servers.get(0);
    }

    synchronized Server current() {
        return current;
    }

    /** Whether more waits and watches are under way than other calls may be. */
    boolean isCrowded() {
        return WAITS_MAX - current().waits.free() >= CALLS_MAX;
    }

    synchronized int size() {
        return servers.size();
    }

    synchronized Server after(Server server) {
        return servers.get((servers.indexOf(server) + 1) % servers.size());
    }

    /** Many failures of one server move the client once. */
    synchronized void failed(Server server, Failure failure) {
        server.failure = failure.getMessage();
        if (failure.isBusy()) return;
        if (failure.code.equals(Failure.SILENT) || server.named == null) server.named = "";
        if (server == current) {
            current = after(server);
            if (lookups.add(server.endpoint)) Background.THREADS.execute(() -> refresh(server.endpoint));
        }
    }

    /** Asks DNS, and returns the first server of this endpoint. */
    Server lookUp(Endpoint endpoint) throws UnknownHostException {
        var addresses = Arrays.stream(InetAddress.getAllByName(endpoint.host())).distinct().limit(ADDRESSES_MAX).toList();
        synchronized (this) {
            var before = servers.stream().filter(server -> server.endpoint == endpoint).toList();
            // Known addresses keep their order, or a DNS server that shuffles them could keep one from its turn.
            var found = new ArrayList<>(before);
            found.removeIf(server -> server.address == null || !addresses.contains(server.address));
            for (var address : addresses) {
                if (found.stream().noneMatch(server -> address.equals(server.address))) found.add(new Server(endpoint, address));
            }
            int place = servers.indexOf(before.get(0));
            servers.removeAll(before);
            servers.addAll(place, found);
            if (!servers.contains(current)) current = found.get(0);
            return found.get(0);
        }
    }

    /** The first answer decides. The client changes only if most servers name another cluster, none the old one, and nothing is held. */
    synchronized boolean accepts(Server server, String named) {
        server.named = named;
        if (id == null || !id.equals(named) && held.get() == 0 && mostAgreeWith(server)) id = named;
        return id.equals(named);
    }

    synchronized String report() {
        return servers.stream().map(server -> server.endpoint + ": " + server.failure).distinct().collect(Collectors.joining("; "));
    }

    private boolean mostAgreeWith(Server server) {
        int lead = 0;
        for (var other : servers) {
            if (server.named.equals(other.named)) lead++;
            else if (!"".equals(other.named)) return false;
            // A server may listen on only one of IPv4 and IPv6.
            else if (other.address == null || other.endpoint.isAddress() || other.address.getClass() == server.address.getClass()) lead--;
        }
        return lead > 0;
    }

    private void refresh(Endpoint endpoint) {
        try {
            lookUp(endpoint);
        } catch (UnknownHostException unknown) {
            // The known addresses stay in use.
        } finally {
            lookups.remove(endpoint);
        }
    }
}
