package raftlock;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;

import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * A fake server with scripted responses, written as JSON with single quotes. A method without a
 * script succeeds. With the system property `unary`, the server rejects Batch, like a proxy that
 * blocks it.
 */
final class FakeServer {
    static final String YES =
            "{'success':true,'fencingToken':'9007199254740993','remainingMs':'86400000'}";
    static final String NO = "{'success':false,'holder':'ann'}";
    static final String QUEUED = "{'queued':true}";
    static final String NO_LEADER = "{'code':'unavailable','message':'no leader'}";
    static final String NO_BATCH = "404 {'code':'unimplemented'}";

    /** A Batch script returns this to pass each operation to the script of its unary method. */
    static final String SPLIT = "split";

    /** Separates the HTTP chunks of a scripted response. */
    static final String FLUSH = "~";

    /** Ends a scripted response that stays open, like that of a real Watch. */
    static final String STAY_OPEN = FLUSH + " ";

    private static final String SINGLE_SERVER =
            "{'code':'failed_precondition','details':[{'debug':{'reason':'SINGLE_SERVER'}}]}";

    interface Script {
        /**
         * Returns the body, optionally preceded by an HTTP status, or null to close the connection.
         * `count` is 1 for the method's first call.
         */
        String answer(Json request, int count) throws InterruptedException;
    }

    volatile String cluster = "ours";
    volatile String authorization;

    /** Whether this server is the only member of its cluster. */
    volatile boolean isAlone;

    /** The number of requests with the header `raftlock-no-single-server`. */
    final AtomicInteger requestsWithHeader = new AtomicInteger();

    private final HttpServer http = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 512);
    private final ExecutorService threads = Executors.newCachedThreadPool();
    private final Map<String, Script> scripts = new ConcurrentHashMap<>();
    private final Map<String, List<Json>> calls = new ConcurrentHashMap<>();

    FakeServer() throws IOException {
        on("Batch", (request, count) -> Boolean.getBoolean("unary") ? NO_BATCH : SPLIT);
        http.setExecutor(threads);
        http.createContext("/raftlock.v1.RaftLock/", this::answer);
        http.start();
    }

    static String never() throws InterruptedException {
        Checks.untilInterrupted();
        return null;
    }

    int port() {
        return http.getAddress().getPort();
    }

    String endpoint() {
        return "127.0.0.1:" + port();
    }

    /** A client without failover timeouts, so that a slow machine causes no retries. */
    RaftLock client() {
        return Checks.patient(RaftLock.builder().endpoints(endpoint()));
    }

    /** A client with the default timeouts, for tests of those timeouts. */
    RaftLock defaultClient() {
        return RaftLock.create(endpoint());
    }

    /**
     * A client that cannot reach `second` before this server has been called with `method`, however
     * slow the machine is. Its attempts never time out, so only a probe can move them.
     */
    RaftLock clientBefore(FakeServer second, String method) {
        return Checks.withoutAttemptTimeouts(
                RaftLock.builder()
                        .endpoints(endpoint(), "second:" + second.port())
                        .resolver(
                                host -> {
                                    if (host.equals("second")) {
                                        Checks.until(() -> !calls(method).isEmpty());
                                    }
                                    return InetAddress.getAllByName("127.0.0.1");
                                })
                        .connectTimeout(Duration.ofSeconds(12))
                        .build());
    }

    /**
     * A client that cannot reach `second` before a probe has found this server frozen under a Lock
     * call. From then on it sends no probes, so a slow machine cannot drive it away from `second`.
     */
    RaftLock clientLeavingFor(FakeServer second) {
        var client = new CompletableFuture<RaftLock>();
        client.complete(
                Checks.withoutAttemptTimeouts(
                        RaftLock.builder()
                                .endpoints(endpoint(), "second:" + second.port())
                                .resolver(
                                        host -> {
                                            if (host.equals("second")) {
                                                var cluster = client.join().cluster;
                                                Checks.until(
                                                        () ->
                                                                !calls("Lock").isEmpty()
                                                                        && cluster.servers()
                                                                                .get(0)
                                                                                .failure
                                                                                .contains("probe"));
                                                cluster.silenceMin = cluster.attemptTimeoutMin;
                                            }
                                            return InetAddress.getAllByName("127.0.0.1");
                                        })
                                .connectTimeout(Duration.ofSeconds(Checks.LIMIT_SECONDS))
                                .build()));
        return client.join();
    }

    void on(String method, Script script) {
        scripts.put(method, script);
    }

    List<Json> calls(String method) {
        return calls.computeIfAbsent(method, key -> new CopyOnWriteArrayList<>());
    }

    /**
     * The distinct values of a request field. Duplicates are removed, because a client may retry on
     * a slow machine.
     */
    List<String> seen(String method, String field) {
        return calls(method).stream().map(call -> call.text(field)).distinct().toList();
    }

    private void answer(HttpExchange exchange) throws IOException {
        var method = exchange.getRequestURI().getPath().split("/")[2];
        var request = Json.parse(new String(exchange.getRequestBody().readAllBytes(), UTF_8));
        authorization = exchange.getRequestHeaders().getFirst("authorization");
        boolean hasHeader = exchange.getRequestHeaders().containsKey("raftlock-no-single-server");
        if (hasHeader) {
            requestsWithHeader.incrementAndGet();
        }
        try {
            var text = hasHeader && isAlone ? SINGLE_SERVER : run(method, request);
            if (method.equals("Batch") && SPLIT.equals(text)) {
                split(exchange, request.get("operations").items());
            } else if (text != null) {
                boolean hasStatus = text.matches("(?s)\\d{3} .*");
                respond(
                        exchange,
                        hasStatus
                                ? Integer.parseInt(text.substring(0, 3))
                                : text.startsWith("{'code'") ? 400 : 200);
                for (var piece : text.substring(hasStatus ? 4 : 0).split(FLUSH)) {
                    write(exchange, piece);
                }
                if (text.endsWith(STAY_OPEN)) {
                    never();
                }
            }
        } catch (InterruptedException error) {
            throw new IOException(error);
        }
        exchange.close();
    }

    private String run(String method, Json request) throws InterruptedException {
        int count;
        synchronized (this) {
            calls(method).add(request);
            count = calls(method).size();
        }
        return scripts.getOrDefault(method, (any, number) -> YES).answer(request, count);
    }

    /**
     * Runs each operation through the script of its unary method, and sends each result as soon as
     * it is ready.
     */
    private void split(HttpExchange exchange, List<Json> operations)
            throws IOException, InterruptedException {
        var results = new LinkedBlockingQueue<String>();
        for (int at = 0; at < operations.size(); at++) {
            var operation = operations.get(at);
            var index = at == 0 ? "" : "'index':" + at + ",";
            var kind = (String) ((Map<?, ?>) operation.value()).keySet().iterator().next();
            threads.submit(
                    () -> {
                        var text =
                                run(
                                        Character.toUpperCase(kind.charAt(0)) + kind.substring(1),
                                        operation.get(kind));
                        if (text == null) {
                            return results.add("");
                        }
                        return results.add(
                                index
                                        + (text.startsWith("{'code'")
                                                ? "'error':" + flat(text)
                                                : "'" + kind + "':" + text));
                    });
        }
        for (int sent = 0; sent < operations.size(); sent++) {
            var result = results.take();
            if (result.isEmpty()) {
                throw new IOException("the script closes the connection");
            }
            if (sent == 0) {
                respond(exchange, 200);
            }
            write(exchange, "{'results':[{" + result + "}]}\n");
        }
    }

    /** The error of a unary call as a BatchError. */
    private static String flat(String error) {
        var json = Json.parse(error.replace('\'', '"'));
        var failure = Failure.of(json);
        var metadata = new HashMap<String, String>();
        for (var detail : json.get("details").items()) {
            metadata.putAll(detail.get("debug").get("metadata").texts());
        }

        var fields =
                Map.of(
                        "code",
                        failure.code,
                        "message",
                        failure.getMessage(),
                        "reason",
                        failure.reason,
                        "metadata",
                        metadata,
                        "retryAfterMs",
                        failure.delay);
        return Json.write(fields).replace("'", "\\u0027");
    }

    private void respond(HttpExchange exchange, int status) throws IOException {
        if (cluster != null) {
            exchange.getResponseHeaders().set("raftlock-cluster-id", cluster);
        }
        exchange.sendResponseHeaders(status, 0);
    }

    private static void write(HttpExchange exchange, String text) throws IOException {
        exchange.getResponseBody().write(text.replace('\'', '"').getBytes(UTF_8));
        exchange.getResponseBody().flush();
    }
}
