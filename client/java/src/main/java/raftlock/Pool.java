package raftlock;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.net.InetAddress;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.ByteBuffer;
import java.security.GeneralSecurityException;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Flow;
import java.util.function.Consumer;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLParameters;

/**
 * Connections to one address, and a bounded number of threads that use them. The only file that sends anything.
 *
 * <p>It speaks HTTP/1.1, also with TLS: the JDK has no pings, so it would keep a dead connection of HTTP/2 for ever.
 * It blocks: sendAsync passes each answer through the common pool, or on two cores through a new thread.
 */
final class Pool {
    /** A server's largest message has 384 KiB, and JSON takes at most six bytes for one. */
    private static final int MESSAGE_BYTES_MAX = 4 << 20;

    /** A body, or a line of a stream. `cluster` is empty if the server named none. */
    record Message(int status, String cluster, String text) {}

    private final Endpoint endpoint;
    private final InetAddress address;
    private final Credentials credentials;
    private final Map<String, URI> methods = new ConcurrentHashMap<>();
    /**
     * At most one task for each call, by the number of the call. So a repeat goes before younger calls: at the end of a long queue,
     * one renewal could miss its turn again and again. Also guards `free`.
     */
    private final NavigableMap<Long, Runnable> queue = new TreeMap<>();
    private int free;
    private Tls tls;
    private volatile HttpClient http;
    private volatile long heard = Background.NEVER;

    Pool(Endpoint endpoint, InetAddress address, Credentials credentials, int size) {
        this.endpoint = endpoint;
        this.address = address;
        this.credentials = credentials;
        free = size;
    }

    void submit(long call, Runnable task) {
        synchronized (queue) {
            queue.put(call, task);
            if (free == 0) return;
            free--;
        }
        Background.THREADS.execute(() -> {
            for (var next = take(); next != null; next = take()) {
                next.run();
                Thread.interrupted(); // It was meant for that task.
            }
        });
    }

    int free() {
        synchronized (queue) {
            return free;
        }
    }

    /** False if the task has begun. */
    boolean withdraw(long call, Runnable task) {
        synchronized (queue) {
            return queue.remove(call, task);
        }
    }

    /** If no answer came since then, the idle connections may all be dead, and each would cost an attempt. Those in use go on. */
    void replaceIfSilentSince(long time) {
        if (heard > time) return;
        heard = Background.NEVER;
        http = null;
    }

    /** Has no time limit: an interrupt ends it, and closes its connection. `lines` is null unless a stream is expected. */
    Message post(String method, String body, Consumer<Message> lines) throws IOException, GeneralSecurityException, InterruptedException {
        var client = client();
        var request = HttpRequest.newBuilder(methods.computeIfAbsent(method, this::uri)).header("content-type", "application/json");
        var token = credentials.token();
        if (token != null) request.header("authorization", "Bearer " + token);
        var reader = new Reader(lines);
        try {
            return client.send(request.POST(HttpRequest.BodyPublishers.ofString(body)).build(), reader::begin).body();
        } catch (InterruptedException ended) {
            reader.subscription.thenAccept(Flow.Subscription::cancel);
            throw ended;
        }
    }

    private Runnable take() {
        synchronized (queue) {
            if (queue.isEmpty()) {
                free++;
                return null;
            }
            return queue.pollFirstEntry().getValue();
        }
    }

    /** With the address, because servers refuse host names that they do not know. */
    private URI uri(String method) {
        var host = address.getHostAddress();
        var authority = (host.contains(":") ? "[" + host + "]" : host) + ":" + endpoint.port();
        return URI.create((credentials.tls() == null ? "http://" : "https://") + authority + "/raftlock.v1.RaftLock/" + method);
    }

    private synchronized HttpClient client() throws GeneralSecurityException {
        var files = credentials.tls();
        var client = http;
        if (client != null && files == tls) return client;
        // Nothing that reads an answer blocks, so it needs no change of threads.
        var builder = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).executor(Runnable::run);
        // The default context would load all CAs of the system, which takes long.
        if (files == null) builder.sslContext(SSLContext.getInstance("TLSv1.3")).sslParameters(new SSLParameters());
        else files.configure(builder, endpoint);
        client = builder.proxy(HttpClient.Builder.NO_PROXY).build();
        tls = files;
        http = client;
        return client;
    }

    private final class Reader implements HttpResponse.BodySubscriber<Message> {
        private final CompletableFuture<Flow.Subscription> subscription = new CompletableFuture<>();
        private final CompletableFuture<Message> body = new CompletableFuture<>();
        private final ByteArrayOutputStream bytes = new ByteArrayOutputStream();
        private final Consumer<Message> lines;
        private HttpResponse.ResponseInfo head;

        Reader(Consumer<Message> lines) {
            this.lines = lines;
        }

        Reader begin(HttpResponse.ResponseInfo head) {
            this.head = head;
            return this;
        }

        @Override
        public void onSubscribe(Flow.Subscription given) {
            subscription.complete(given);
            given.request(Long.MAX_VALUE);
        }

        @Override
        public void onNext(List<ByteBuffer> buffers) {
            for (var buffer : buffers) {
                var part = new byte[buffer.remaining()];
                buffer.get(part);
                if (lines == null || head.statusCode() != 200) bytes.writeBytes(part);
                else split(part);
            }
            if (bytes.size() <= MESSAGE_BYTES_MAX) return;
            onError(new IOException("its answer is too large"));
            subscription.join().cancel();
        }

        @Override
        public void onError(Throwable error) {
            body.completeExceptionally(error);
        }

        @Override
        public void onComplete() {
            body.complete(message());
        }

        @Override
        public CompletableFuture<Message> getBody() {
            return body;
        }

        private void split(byte[] part) {
            for (byte next : part) {
                if (next == '\n') lines.accept(message());
                else bytes.write(next);
            }
        }

        private Message message() {
            heard = Background.now();
            var text = bytes.toString(UTF_8);
            bytes.reset();
            return new Message(head.statusCode(), head.headers().firstValue("raftlock-cluster-id").orElse(""), text);
        }
    }
}
