package raftlock;

import java.io.IOException;
import java.security.GeneralSecurityException;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;
import raftlock.RaftLockException.Kind;

/**
 * One request, repeated at one server after the other until it is answered, refused, cancelled, or out of time.
 * An attempt that reaches its limit starts the next one, but its answer still counts. Each attempt starts at most one other.
 */
class Call {
    /** Above a commit on a slow disk, and short enough to try three servers within PATIENCE. */
    static final long ATTEMPT_LIMIT = 2_000;
    /** How long a call that waits for no lock looks for a server: longer than an election. */
    static final long PATIENCE = 5_000;

    /** How long an attempt stays open after its limit. */
    private static final long LINGER = 10_000;
    private static final long PROBE_INTERVAL = 3_000;
    private static final long PAUSE_FIRST = 50;
    /** A waiter whose server stopped keeps its place for two seconds. */
    private static final long PAUSE_MAX = 1_000;
    private static final AtomicLong NUMBERS = new AtomicLong();

    /** `sent` is from before the attempt that was answered. `isRepeat`: another attempt may have been executed too. */
    record Answer(Json json, String clusterId, long sent, boolean isRepeat) {}

    /** Fails with a Failure. To cancel it ends all attempts. */
    final CompletableFuture<Answer> result = new CompletableFuture<>();

    private final Cluster cluster;
    private final String method;
    private final Map<String, ?> fields;
    private final long number = NUMBERS.incrementAndGet();
    private final long began = Background.now();
    private final Set<Attempt> attempts = ConcurrentHashMap.newKeySet();
    private final AtomicInteger failures = new AtomicInteger();
    private volatile Failure last;
    private volatile Cluster.Server only;
    /** The server in use when this call last found one busy. */
    private volatile Cluster.Server busy;

    Call(Cluster cluster, String method, Map<String, ?> fields) {
        this.cluster = cluster;
        this.method = method;
        this.fields = fields;
    }

    final CompletableFuture<Answer> start(long deadline) {
        var timer = Background.at(deadline, this::giveUp);
        result.whenComplete((answer, error) -> {
            timer.cancel(false);
            attempts.forEach(Attempt::abort);
        });
        attempt(only != null ? only : cluster.current());
        return result;
    }

    /** One attempt at this server, of whichever cluster it is. */
    final CompletableFuture<Answer> startAt(Cluster.Server server) {
        only = server;
        return start(Background.now() + PATIENCE);
    }

    /** The request to this server, at this moment. */
    Map<String, ?> fields(Cluster.Server server) {
        return fields;
    }

    Pool pool(Cluster.Server server) {
        return server.calls;
    }

    /** How long a server may be silent after this request. */
    long limit(Map<String, ?> request) {
        return ATTEMPT_LIMIT;
    }

    /** Whether the limit is so long that the server must be asked on the side if it lives. */
    boolean needsProbes(Map<String, ?> request) {
        return false;
    }

    long pauseMax() {
        return PAUSE_MAX;
    }

    boolean isFinal(Failure failure) {
        return failure.kind() != Kind.UNAVAILABLE && !failure.isRateLimit();
    }

    /** Learns from a refusal how this server wants to be asked. False if no other request would help. */
    boolean adapt(Cluster.Server server, Map<String, ?> request, String refusal) {
        return false;
    }

    /** A server of another cluster has executed the request. */
    void undo(Cluster.Server server, String clusterId) {}

    /** Takes a line of a Watch. Must not block. */
    void line(Json line, String clusterId) {}

    private void attempt(Cluster.Server server) {
        if (result.isDone()) return;
        var attempt = new Attempt(server);
        attempts.add(attempt);
        attempt.pool.submit(number, attempt.task);
        attempt.checkAt(attempt.heard + Math.min(limit(attempt.request), PROBE_INTERVAL));
        if (result.isDone()) attempt.abort();
    }

    private void retry(Cluster.Server server, Failure failure) {
        last = failure;
        if (only != null || isFinal(failure)) {
            result.completeExceptionally(failure);
            return;
        }
        if (!failure.isRateLimit()) cluster.failed(server, failure);
        if (failure.isBusy()) busy = cluster.current();
        int count = failures.incrementAndGet();
        int size = cluster.size();
        if (!cluster.wasReached && count >= size && Background.now() - began >= PATIENCE) {
            giveUp();
            return;
        }
        long pause = count % size != 0 ? 0 : Background.around(Math.min(PAUSE_FIRST << Math.min(count / size - 1, 10), pauseMax()));
        Background.at(Background.now() + Math.max(pause, failure.delay), () -> attempt(failure.isRateLimit() ? server : next(server)));
    }

    /** Back at the busy server, this call would never reach those after the failed one. */
    private Cluster.Server next(Cluster.Server failed) {
        var current = cluster.current();
        return current == busy ? cluster.after(failed) : current;
    }

    private void giveUp() {
        var failure = last;
        boolean isRefusal = failure != null && failure.kind() != Kind.UNAVAILABLE;
        result.completeExceptionally(isRefusal ? failure : Failure.silent("no server answered in time: " + cluster.report()));
    }

    private final class Attempt {
        private final Cluster.Server server;
        private final Pool pool;
        private final FutureTask<Void> task = new FutureTask<>(this::run, null);
        private final AtomicBoolean isReplaced = new AtomicBoolean();
        private volatile Map<String, ?> request;
        /** When it was queued, then when it was sent, then when its last line came. */
        private volatile long heard = Background.now();
        private Future<?> timer;

        Attempt(Cluster.Server server) {
            this.server = server;
            pool = pool(server);
            request = fields(server);
        }

        private void run() {
            try {
                if (server.address == null) replaceAt(cluster.lookUp(server.endpoint));
                else send();
            } catch (Failure failure) {
                forget();
                if (failure.kind() == Kind.INVALID && adapt(server, request, failure.getMessage())) replaceAt(server);
                else fail(failure);
            } catch (IOException | GeneralSecurityException | InterruptedException | RuntimeException error) {
                forget();
                fail(Failure.ofTransport(error));
            }
        }

        private void send() throws Failure, IOException, GeneralSecurityException, InterruptedException {
            long sent = Background.now();
            heard = sent;
            request = fields(server);
            boolean isStream = method.equals("Watch");
            var message = pool.post(method, Json.write(request), isStream ? this::takeLine : null);
            forget();
            if (isStream && message.status() == 200) throw Failure.silent("it ended the watch");
            result.complete(new Answer(read(message), message.cluster(), sent, failures.get() > 0));
        }

        private void takeLine(Pool.Message message) {
            if (isReplaced.get()) {
                abort();
                return;
            }
            try {
                line(read(message), message.cluster());
                heard = Background.now();
            } catch (Failure | IllegalArgumentException error) {
                fail(error instanceof Failure failure ? failure : Failure.silent(error.getMessage()));
                abort();
            }
        }

        private Json read(Pool.Message message) throws Failure {
            boolean isOk = message.status() == 200;
            if (only == null && !message.cluster().isEmpty() && !cluster.accepts(server, message.cluster())) {
                if (isOk) undo(server, message.cluster());
                throw new Failure("unavailable", "", "it belongs to another cluster, " + message.cluster(), 0);
            }
            var json = message.text().startsWith("{") ? Json.parse(message.text()) : new Json(null);
            if (json.value() == null || (isOk ? message.cluster() : json.text("code")).isEmpty()) {
                throw Failure.silent("it is no RaftLock server (HTTP " + message.status() + "): " + Failure.PORT_HINT);
            }
            if (!message.cluster().isEmpty()) cluster.wasReached = true;
            var error = isOk ? json.get("error") : json;
            if (error.value() != null) throw Failure.of(error);
            return json;
        }

        private void check() {
            long now = Background.now();
            long end = heard + limit(request);
            if (isReplaced.get()) {
                abort();
            } else if (pool.withdraw(number, task)) {
                forget();
                fail(new Failure("unavailable", "QUEUE_BUSY", "this client has too many calls under way there", 0));
            } else if (now >= end) {
                checkAt(now + LINGER);
                pool.replaceIfSilentSince(heard);
                fail(Failure.silent("no answer within " + limit(request) + " ms"));
            } else {
                checkAt(Math.min(end, now + PROBE_INTERVAL));
                if (needsProbes(request)) probe();
            }
        }

        private void probe() {
            new Call(cluster, "GetLock", Map.of("resourceId", fields.get("resourceId"))).startAt(server).whenComplete((answer, error) -> {
                if (error instanceof Failure failure && failure.kind() == Kind.UNAVAILABLE && !failure.isBusy()) fail(failure);
            });
        }

        private void fail(Failure failure) {
            if (!isReplaced.getAndSet(true) && !result.isDone()) retry(server, failure);
        }

        private void replaceAt(Cluster.Server other) {
            forget();
            if (!isReplaced.getAndSet(true)) attempt(other);
        }

        private synchronized void checkAt(long time) {
            if (attempts.contains(this)) timer = Background.at(time, this::check);
        }

        private synchronized void forget() {
            attempts.remove(this);
            if (timer != null) timer.cancel(false);
        }

        private void abort() {
            forget();
            pool.withdraw(number, task);
            task.cancel(true);
        }
    }
}
