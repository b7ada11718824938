package raftlock;

import java.io.IOException;
import java.security.GeneralSecurityException;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.StringJoiner;
import java.util.concurrent.Future;

/**
 * One Batch call, which carries the attempts of many calls on one connection and delivers each
 * result as it arrives. It never retries.
 *
 * <p>Closing the connection cancels every pending operation, so that happens only when no caller
 * waits for any of them. The monitor guards `wanted`, `unanswered` and `connection`, and is never
 * held while calling an operation.
 */
final class Batch implements Runnable {
    /** How long to use unary calls behind a proxy that blocks Batch. It may be reconfigured. */
    private static final long FALLBACK_TIME = 60_000;

    /**
     * One attempt of a Lock, Unlock or Renew. Once claimed, it gets one outcome, even if it was
     * dropped. No method may block.
     */
    interface Operation {
        /** The approximate encoded size. Must not take a lock. */
        int bytes();

        void dialling(Connection connection);

        /** The BatchOperation to send now, or null if there is none. */
        String claim(Batch batch, Connection open);

        void answered(Json response, String clusterId);

        void rejected(Failure failure, String clusterId);

        /** The connection failed. If the operation was claimed, its outcome is unknown. */
        void broke(Exception error);

        /**
         * The call was rejected as a whole and nothing was executed, so the operation needs a unary
         * call.
         */
        void resendAlone();
    }

    private final Cluster cluster;
    private final Server server;
    private final Batcher batcher;

    /**
     * The operations by index, each set to null once it has its result. Only the call's thread uses
     * this list.
     */
    private final List<Operation> operations = new ArrayList<>();

    private final Set<Operation> wanted = new HashSet<>();
    private int unanswered;

    /** Null unless the request is in flight. */
    private Connection connection;

    private boolean hasResults;
    private boolean sawOutage;

    /** Bounds the wait for the end of the response, after the last result. */
    private Future<?> closer;

    Batch(Cluster cluster, Server server, Batcher batcher) {
        this.cluster = cluster;
        this.server = server;
        this.batcher = batcher;
    }

    @Override
    public void run() {
        operations.addAll(batcher.collect(this));
        try {
            if (!operations.isEmpty()) {
                send();
            }
        } catch (IOException | GeneralSecurityException | RuntimeException error) {
            for (var operation : remaining()) {
                operation.broke(error);
            }
        } finally {
            batcher.progressed(this);
        }
    }

    /** Records that the operation's caller no longer waits for its result. */
    synchronized void drop(Operation operation) {
        wanted.remove(operation);
        closeIfUnwanted();
    }

    private void send() throws IOException, GeneralSecurityException {
        var token =
                batcher == server.batchedRenewals
                        ? cluster.credentials.cachedToken()
                        : cluster.credentials.freshToken();
        var open =
                server.connect(
                        batcher.pool.connections,
                        dialling -> operations.forEach(operation -> operation.dialling(dialling)));
        Response response;
        try {
            var body = claimAll(open);
            response = begin(open) ? open.post("Batch", token, body, this::takeLine) : null;
            if (response != null && response.isOk()) {
                takeLine(response); // The last line may lack its newline.
            }
        } catch (IOException | RuntimeException error) {
            open.close();
            throw error;
        } finally {
            end();
        }
        var failure = response == null || response.isOk() ? null : response.failure();
        boolean needsUnary = failure != null && needsUnaryCalls(response.status(), failure);
        if (needsUnary) {
            server.health.responded();
        }
        boolean endedInOutage = failure != null && !needsUnary && failure.isOutage();
        if (sawOutage || endedInOutage) {
            batcher.pool.connections.putUnavailable(open);
        } else {
            batcher.pool.connections.put(open);
        }
        // The last result may have let the client close before this connection was idle.
        if (cluster.isClosed) {
            batcher.pool.connections.closeIdle();
        }
        for (var operation : remaining()) {
            if (needsUnary) {
                operation.resendAlone();
            } else if (failure != null) {
                operation.rejected(failure, response.cluster());
            } else {
                operation.broke(new IOException("the response ended without a result"));
            }
        }
    }

    /** Keeps the operations that are to be sent, and returns the request. */
    private String claimAll(Connection open) {
        synchronized (this) {
            wanted.addAll(operations);
        }
        var body = new StringJoiner(",", "{\"operations\":[", "]}");
        operations.removeIf(
                operation -> {
                    var text = operation.claim(this, open);
                    if (text == null) {
                        drop(operation);
                    } else {
                        body.add(text);
                    }
                    return text == null;
                });
        return body.toString();
    }

    /** False if nothing is left to send. */
    private synchronized boolean begin(Connection open) {
        if (wanted.isEmpty()) {
            return false;
        }
        connection = open;
        unanswered = operations.size();
        return true;
    }

    /** Ends the request. From here on, no other thread closes the connection. */
    private synchronized void end() {
        connection = null;
        if (closer != null) {
            closer.cancel(false);
        }
    }

    /**
     * Whether unary calls may succeed where this call failed. Remembers a proxy that blocks Batch.
     */
    private boolean needsUnaryCalls(int status, Failure failure) {
        boolean isFromProxy = failure.code.equals(Failure.SILENT);
        boolean isUnknown = status == 404 || failure.code.equals("unimplemented");
        boolean isBlocked = isFromProxy && (status == 403 || status == 405);
        if (isUnknown || isBlocked) {
            server.refusesBatchesUntil = Background.now() + FALLBACK_TIME;
            return true;
        }
        // One malformed or oversized operation must not fail its neighbors.
        return status == 413 || failure.code.equals("invalid_argument");
    }

    private void takeLine(Response line) {
        if (line.text().isBlank()) {
            return;
        }
        if (!hasResults) {
            batcher.progressed(this);
        }
        try {
            for (var result : line.json().get("results").items()) {
                deliver(result, line.cluster());
            }
        } catch (Failure failure) {
            sawOutage |= failure.isOutage();
            // The operations may have been executed, so this is not a rejection. If the error
            // persists, their retries report it.
            var unknown = Failure.silent(failure.getMessage());
            for (var operation : remaining()) {
                settle(operations.indexOf(operation));
                operation.rejected(unknown, line.cluster());
            }
        }
        synchronized (this) {
            closeIfUnwanted();
            if (unanswered == 0 && closer == null) {
                closer = Background.at(Background.now() + Call.ATTEMPT_TIMEOUT, this::close);
            }
        }
    }

    private void deliver(Json result, String clusterId) {
        long index = result.number("index");
        var response = result.get(batcher.kind);
        var failure = result.get("error").value() == null ? null : Failure.of(result.get("error"));
        boolean isAwaited =
                index >= 0 && index < operations.size() && operations.get((int) index) != null;
        if (!isAwaited || failure == null && response.value() == null) {
            throw new IllegalArgumentException("response has a result that matches no operation");
        }
        hasResults = true;
        sawOutage |= failure != null && failure.isOutage();
        var operation = settle((int) index);
        if (failure == null) {
            operation.answered(response, clusterId);
        } else {
            operation.rejected(failure, clusterId);
        }
    }

    private synchronized Operation settle(int index) {
        var operation = operations.set(index, null);
        wanted.remove(operation);
        unanswered--;
        return operation;
    }

    private List<Operation> remaining() {
        var remaining = new ArrayList<Operation>();
        for (var operation : operations) {
            if (operation != null) {
                remaining.add(operation);
            }
        }
        return remaining;
    }

    private void closeIfUnwanted() {
        if (wanted.isEmpty() && unanswered > 0) {
            close();
        }
    }

    private synchronized void close() {
        if (connection != null) {
            connection.close();
        }
    }
}
