package raftlock;

import java.io.IOException;
import java.security.GeneralSecurityException;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Future;

/**
 * Detects that a server is frozen, unreachable or without a quorum, long before its calls time out.
 * When the server is silent while calls or watches are pending, one probe decides for all of them.
 * Otherwise nothing is sent.
 *
 * <p>A false alarm costs only a retry, because the pending attempts stay open. A successful probe
 * does not extend an attempt's own timeout, because behind a load balancer it may have reached
 * another server.
 */
final class Health {
    /** The silence after which a server is probed, on a fast network. */
    static final long SILENCE = 500;

    /**
     * The silence before a probe once the server has responded during a wait or a watch. Each probe
     * is a quorum read, and a watch can stay open for months.
     */
    static final long SILENCE_QUEUED = 1_000;

    /**
     * The silence before a probe if the server has never responded. It is short, because a frozen
     * server still accepts connections.
     */
    private static final long SILENCE_FIRST = 100;

    private static final long PROBE_TIMEOUT = 300;

    /**
     * How long a probe stays open. A late response still marks the server as responsive, and
     * corrects the latency estimate. A leader takes 1.8 seconds to report a lost quorum.
     */
    private static final long PROBE_LINGER = 3_000;

    /** Timeouts are at least this multiple of the estimated latency. */
    private static final int LATENCY_FACTOR = 3;

    /**
     * Caps latency samples, because a slower response was delayed by a failure, not by distance.
     */
    private static final long LATENCY_MAX = 600;

    /** A request that was sent, and is not yet overdue. No method but `fail` may take a lock. */
    interface Pending {
        /** A lock name that the client has permission to read, for the probe. */
        String name();

        long sent();

        /** How long the server may be silent before this request triggers a probe. */
        long tolerance();

        void fail(Failure failure);
    }

    private final Cluster cluster;
    private final Server server;
    private final Set<Pending> pending = new HashSet<>();
    private Future<?> timer;
    private long timerDue = Background.NEVER;

    /** The probe in progress, or null. */
    private Probe probe;

    private long nextRecheck;
    private boolean hasLatency;
    private volatile long latency;
    private volatile boolean hasResponded;
    private volatile boolean isSilent;
    private volatile long served = -Background.NEVER;

    Health(Cluster cluster, Server server) {
        this.cluster = cluster;
        this.server = server;
    }

    /** Whether the server has timed out and has not responded since. Calls avoid such a server. */
    boolean isSilent() {
        return isSilent;
    }

    /** Raises a timeout that is too short for this server's latency. */
    long scaled(long timeout) {
        return Math.max(Math.max(timeout, cluster.silenceMin), LATENCY_FACTOR * latency);
    }

    synchronized void add(Pending request) {
        pending.add(request);
        checkAt(due(request));
    }

    synchronized void remove(Pending request) {
        pending.remove(request);
    }

    /**
     * Estimates the latency from the TCP handshake until a call has been timed. A call takes one
     * round trip to the server, and at least one between servers.
     */
    synchronized void connected(long roundTrip) {
        if (!hasLatency) {
            latency = Math.min(2 * roundTrip, LATENCY_MAX);
        }
    }

    /** Records any response, even an error. */
    void responded() {
        hasResponded = true;
        isSilent = false;
    }

    /** Records a response that needed a quorum. */
    void served() {
        served = Background.now();
    }

    /** Updates the latency estimate with the duration of a call that did not wait for a lock. */
    synchronized void timed(long duration) {
        long sample = Math.min(duration, LATENCY_MAX);
        latency = hasLatency ? (3 * latency + sample) / 4 : sample;
        hasLatency = true;
    }

    /** Marks the server as silent and returns true, unless it has served a call since `time`. */
    boolean suspectSince(long time) {
        if (served >= time) {
            return false;
        }
        isSilent = true;
        return true;
    }

    /**
     * Probes whether a silent server has recovered. This is rate limited, however many calls skip
     * the server.
     */
    synchronized void recheck(String name) {
        if (server.address == null || Background.now() < nextRecheck) {
            return;
        }
        startProbe(name);
    }

    private long due(Pending request) {
        long tolerance = hasResponded ? request.tolerance() : SILENCE_FIRST;
        if (served > request.sent()) {
            return served + scaled(Math.max(tolerance, SILENCE_QUEUED));
        }
        return request.sent() + scaled(tolerance);
    }

    private void checkAt(long time) {
        if (time >= timerDue) {
            return;
        }
        if (timer != null) {
            timer.cancel(false);
        }
        timerDue = time;
        timer = Background.at(time, this::check);
    }

    private synchronized void check() {
        timerDue = Background.NEVER;
        Pending first = null;
        for (var request : pending) {
            if (first == null || due(request) < due(first)) {
                first = request;
            }
        }
        if (first == null) {
            return;
        }
        if (Background.now() < due(first)) {
            checkAt(due(first));
        } else {
            startProbe(first.name());
        }
    }

    private void startProbe(String name) {
        if (probe != null) {
            return;
        }
        nextRecheck = Background.now() + SILENCE;
        probe = new Probe(name);
        Background.THREADS.execute(probe::run);
        Background.at(Background.now() + scaled(PROBE_TIMEOUT), probe::check);
    }

    /**
     * Applies the first result of a probe, and ignores later ones. `failure` is null if the server
     * is healthy.
     */
    private void conclude(Probe concluded, Failure failure, boolean isTimeout) {
        List<Pending> failed;
        synchronized (this) {
            if (probe != concluded) {
                return;
            }
            probe = null;
            checkAt(Background.now() + SILENCE_FIRST);
            boolean isHealthy = failure == null || served >= concluded.began;
            if (isHealthy) {
                return;
            }
            failed = List.copyOf(pending);
        }
        if (isTimeout && suspectSince(concluded.began)) {
            server.closeIdle();
        }
        cluster.failOver(server, failure);
        for (var request : failed) {
            request.fail(failure);
        }
    }

    /**
     * A read that needs a quorum and writes nothing. The fencing token keeps the response small.
     */
    private final class Probe {
        private final long began = Background.now();
        private final String name;
        private volatile Connection connection;

        Probe(String name) {
            this.name = name;
        }

        void run() {
            try {
                send();
                conclude(this, null, false);
            } catch (Connection.StaleException stale) {
                server.probes.closeIdle();
                run();
            } catch (Failure failure) {
                conclude(this, failure, false);
            } catch (IOException | GeneralSecurityException | RuntimeException error) {
                conclude(this, Failure.ofTransport(error), false);
            }
        }

        void check() {
            long timeout = scaled(PROBE_TIMEOUT);
            long left = timeout - (connection == null ? 0 : connection.silence());
            synchronized (Health.this) {
                if (probe != this) {
                    return;
                }
            }
            if (left > 0) {
                Background.at(Background.now() + left, this::check);
            } else {
                conclude(
                        this,
                        Failure.silent("no response to a probe within " + timeout + " ms"),
                        true);
            }
        }

        private void send() throws Failure, IOException, GeneralSecurityException {
            var open = server.connect(server.probes, dialling -> connection = dialling);
            connection = open;
            long sent = Background.now();
            var linger = Background.at(sent + PROBE_LINGER, open::close);
            try {
                var request = Json.write(Map.of("resourceId", name, "fencingToken", 1));
                var response =
                        open.post("GetLock", cluster.credentials.cachedToken(), request, null);
                linger.cancel(false);
                responded();
                boolean isAlone = !response.isOk() && response.failure().isSingleServer();
                if (!response.cluster().isEmpty() && !isAlone) {
                    cluster.reached();
                }
                response.json();
                timed(Background.now() - sent);
            } catch (Failure failure) {
                // An error other than an outage shows that the server is alive. If it affects the
                // pending calls, they get it themselves.
                if (failure.isOutage()) {
                    server.probes.putUnavailable(open);
                    throw failure;
                }
            } catch (IOException | RuntimeException error) {
                linger.cancel(false);
                open.close();
                throw error;
            }
            served();
            server.probes.put(open);
        }
    }
}
