package raftlock;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.net.InetAddress;
import java.net.UnknownHostException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentSkipListMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;
import java.util.function.Function;

import javax.net.ssl.SSLContext;

/**
 * A client for one RaftLock cluster. The client is thread-safe and connects on first use.
 *
 * <pre>{@code
 * try (var client = RaftLock.create("127.0.0.1:50051");
 *         var guard = client.lock("document:42").acquire()) {
 *     save(42, guard.token()); // interrupted if the lock is lost
 * }
 * }</pre>
 */
public final class RaftLock implements LockClient, AutoCloseable {
    /** The server's maximum page size. */
    private static final int PAGE_SIZE = 1_000;

    final Cluster cluster;
    final Events events;
    final String owner;
    final Releases releases = new Releases();

    /** What each thread has acquired through a {@link NamedLock}. */
    final Map<NamedLock.Key, NamedLock.Entry> reentries = new ConcurrentHashMap<>();

    /**
     * The exclusive, renewed guards that interrupt a thread, by lock name. Only for detecting
     * nested acquisition. Takes no monitor.
     */
    final Map<String, Guard> exclusiveGuards = new ConcurrentSkipListMap<>();

    private final Options defaults;

    /** The callbacks with which `close` notifies waits, watches and guards. */
    private final Registry<Runnable> listeners = new Registry<>();

    private final Registry<CompletableFuture<?>> unfinished = new Registry<>();
    private final AtomicBoolean isClosed = new AtomicBoolean();

    private RaftLock(Cluster cluster, String owner, Options defaults) {
        this.cluster = cluster;
        this.owner = owner;
        this.defaults = defaults;
        events = cluster.events;
        Background.reserve();
    }

    /**
     * {@return a client with default settings} Environment variables are ignored.
     *
     * @param endpoints the servers, as in {@link Builder#endpoints}
     */
    public static RaftLock create(String... endpoints) {
        return builder().endpoints(endpoints).build();
    }

    /** {@return a client configured from environment variables} See {@link Builder#environment}. */
    public static RaftLock fromEnvironment() {
        return builder().environment(System.getenv()).build();
    }

    /** {@return a builder for a client with custom settings} */
    public static Builder builder() {
        return new Builder();
    }

    @Override
    public LockRequest lock(String... names) {
        return LockRequest.of(this, List.of(names), defaults);
    }

    @Override
    public LockState get(String name) throws InterruptedException {
        Sizes.checkName(name);
        return LockState.of(ask("GetLock", Map.of("resourceId", name)));
    }

    @Override
    public boolean holds(String name, long token) throws InterruptedException {
        Sizes.checkName(name);
        var state =
                LockState.of(
                        ask(
                                "GetLock",
                                Map.of(
                                        "resourceId",
                                        name,
                                        "fencingToken",
                                        Long.toUnsignedString(token))));
        return state.holders().stream()
                .anyMatch(holder -> holder.token() == token && !holder.done());
    }

    @Override
    public List<LockSummary> list(String prefix) throws InterruptedException {
        Sizes.checkPrefix(prefix);
        var locks = new ArrayList<LockSummary>();
        var pageToken = "";
        do {
            var page =
                    ask(
                            "ListLocks",
                            Map.of(
                                    "prefix",
                                    prefix,
                                    "pageSize",
                                    PAGE_SIZE,
                                    "pageToken",
                                    pageToken));
            page.get("locks").items().forEach(lock -> locks.add(LockSummary.of(lock)));
            pageToken = page.text("nextPageToken");
        } while (!pageToken.isEmpty());
        return List.copyOf(locks);
    }

    @Override
    public boolean revoke(String name, long token, String reason) throws InterruptedException {
        Sizes.checkName(name);
        Sizes.checkReason(reason);
        var request =
                Map.of(
                        "resourceId",
                        name,
                        "fencingToken",
                        Long.toUnsignedString(token),
                        "clientId",
                        owner,
                        "reason",
                        reason);
        return ask("Revoke", request).is("success");
    }

    @Override
    public Watch watch(String name) {
        Sizes.checkName(name);
        return new Watch(this, name);
    }

    @Override
    public PrefixWatch watchAll(String prefix) {
        Sizes.checkPrefix(prefix);
        return new PrefixWatch(this, prefix);
    }

    /**
     * Cancels waiting calls and watches, interrupts other threads that hold locks, and waits up to
     * 5 seconds for their releases and for background releases. A lock that is still in use is not
     * released: each guard keeps renewing until its own {@link Guard#close()} is called. Finally,
     * waits up to 2 seconds for the event hook and the logger to receive queued events.
     */
    @Override
    public void close() {
        boolean wasOpen = !isClosed.getAndSet(true);
        for (long key : listeners.keys()) {
            var listener = listeners.remove(key);
            if (listener != null) {
                listener.run();
            }
        }
        var work = unfinished.members().toArray(CompletableFuture<?>[]::new);
        var all = CompletableFuture.allOf(work).exceptionally(endsWithItsLease -> null);
        var timer = Background.at(Background.now() + Call.CALL_TIMEOUT, () -> all.complete(null));
        all.join();
        timer.cancel(false);
        cluster.close();
        events.flush();
        if (wasOpen) {
            Background.release();
        }
    }

    @Override
    public String toString() {
        var endpoints =
                cluster.servers().stream()
                        .map(server -> server.endpoint.toString())
                        .distinct()
                        .sorted()
                        .toList();
        return "RaftLock[endpoints="
                + endpoints
                + ", owner="
                + owner
                + (isClosed() ? ", closed]" : "]");
    }

    boolean isClosed() {
        return isClosed.get();
    }

    void checkOpen() {
        if (isClosed()) {
            throw RaftLockException.closed();
        }
    }

    /**
     * Registers a listener for `close`, and returns the key for `forget`. Throws if the client is
     * closed, unless a concurrent `close` has already picked up the listener and will run it.
     */
    long tellAtClose(Runnable listener) {
        long key = listeners.add(listener);
        if (isClosed() && listeners.remove(key) != null) {
            throw RaftLockException.closed();
        }
        return key;
    }

    void forget(long key) {
        listeners.remove(key);
    }

    <T> CompletableFuture<T> finishBeforeClose(CompletableFuture<T> work) {
        long key = unfinished.add(work);
        work.whenComplete((value, error) -> unfinished.remove(key));
        return work;
    }

    /** Waits for a call. An interrupt, or closing the client, cancels it. */
    <T> T await(CompletableFuture<T> call) throws InterruptedException {
        Runnable cancel = () -> call.cancel(false);
        long listener = 0;
        try {
            listener = tellAtClose(cancel);
            return call.get();
        } catch (CancellationException cancelled) {
            throw RaftLockException.closed();
        } catch (ExecutionException failed) {
            throw Failure.toError(failed.getCause());
        } finally {
            forget(listener);
            cancel.run();
        }
    }

    private Json ask(String method, Map<String, ?> request) throws InterruptedException {
        checkOpen();
        return await(new Call(cluster, method, request).start(cluster.setup.callDeadline())).json();
    }

    /** Configures a client. If a setting is specified more than once, the last value applies. */
    public static final class Builder {
        private final Options defaults = new Options();
        private final TlsSettings tls = new TlsSettings();
        private String endpoints = "";
        private String owner;
        private long connectTimeout = Call.CALL_TIMEOUT;
        private Consumer<LockEvent> hook;
        private String token;
        private Path tokenFile;
        private Cluster.Resolver resolver = InetAddress::getAllByName;

        private Builder() {}

        /**
         * Applies {@code RAFTLOCK_ENDPOINTS}, {@code RAFTLOCK_TLS}, {@code RAFTLOCK_AUTH_TOKEN} and
         * {@code RAFTLOCK_AUTH_TOKEN_FILE}. The auth token file takes precedence over the auth
         * token. Empty variables are ignored, and so is {@code RAFTLOCK_TLS} if you use {@link
         * #tlsCa}, {@link #tlsSystemRoots} or {@link #tlsContext}.
         *
         * @param variables the environment, usually {@link System#getenv()}
         * @return this builder
         */
        public Builder environment(Map<String, String> variables) {
            Function<String, Optional<String>> value =
                    name ->
                            Optional.ofNullable(variables.get(name))
                                    .filter(text -> !text.isEmpty());
            value.apply("RAFTLOCK_ENDPOINTS").ifPresent(this::endpoints);
            value.apply("RAFTLOCK_TLS")
                    .map(Path::of)
                    .ifPresent(directory -> tls.directory = directory);
            value.apply("RAFTLOCK_AUTH_TOKEN").ifPresent(this::authToken);
            value.apply("RAFTLOCK_AUTH_TOKEN_FILE").map(Path::of).ifPresent(this::authTokenFile);
            return this;
        }

        /**
         * Sets the servers to connect to. Each address that a DNS name resolves to counts as one
         * server.
         *
         * @param endpoints the servers as {@code host:port} or {@code [IPv6 address]:port}, in
         *     separate arguments or comma-separated
         * @return this builder
         */
        public Builder endpoints(String... endpoints) {
            this.endpoints = String.join(",", endpoints);
            return this;
        }

        /**
         * Sets the holder name that other clients see. It does not have to be unique, and defaults
         * to {@code host:pid}.
         *
         * @param owner the name, 1 to 256 bytes
         * @return this builder
         */
        public Builder owner(String owner) {
            int bytes = owner.getBytes(UTF_8).length;
            if (bytes < 1 || bytes > 256) {
                throw RaftLockException.invalid("owner must be 1 to 256 bytes, got " + bytes);
            }
            this.owner = owner;
            return this;
        }

        /**
         * Sets the lease TTL for requests that do not specify one. The default is 30 seconds.
         *
         * @param ttl the TTL, from 1 second to 24 hours
         * @return this builder
         */
        public Builder defaultTtl(Duration ttl) {
            defaults.ttl = Durations.ttl(ttl);
            return this;
        }

        /**
         * Sets the {@linkplain LockRequest#maxHold maximum hold time} for requests that do not
         * specify one. By default, there is none.
         *
         * @param maxHold the limit, at least 1 ms
         * @return this builder
         */
        public Builder defaultMaxHold(Duration maxHold) {
            defaults.maxHold = Durations.positive(maxHold, "defaultMaxHold");
            return this;
        }

        /**
         * Sets how long a call looks for a server before it fails with {@code UNAVAILABLE}. The
         * default is 5 seconds. Calls that wait for a lock keep trying for their maximum wait,
         * provided that the client has reached a server before. {@link LockRequest#lead} always
         * does.
         *
         * @param timeout the timeout, at least 1 ms
         * @return this builder
         */
        public Builder connectTimeout(Duration timeout) {
            connectTimeout = Durations.positive(timeout, "connectTimeout");
            return this;
        }

        /**
         * Sets the event hook, for example to record metrics. Events arrive in order, on a
         * background thread. A hook that throws or blocks affects no lock, but once 65,536 events
         * are queued, further events are dropped.
         *
         * @param hook called for each event
         * @return this builder
         */
        public Builder onEvent(Consumer<LockEvent> hook) {
            this.hook = Objects.requireNonNull(hook);
            return this;
        }

        /**
         * Enables TLS 1.3. The files can be replaced while the client is running.
         *
         * @param folder a certificate directory containing ca.crt, and optionally tls.crt and
         *     tls.key (for mTLS) and crl.pem
         * @return this builder
         */
        public Builder tls(Path folder) {
            tls.directory = Objects.requireNonNull(folder);
            tls.isDirectoryExplicit = true;
            return this;
        }

        /**
         * Enables TLS 1.3, with CA certificates from memory.
         *
         * @param pem the PEM text of the certificates
         * @return this builder
         */
        public Builder tlsCa(String pem) {
            tls.pem.put("ca.crt", Objects.requireNonNull(pem));
            return this;
        }

        /**
         * {@return this builder, with TLS 1.3 and the CA certificates of the JVM's default trust
         * store}
         */
        public Builder tlsSystemRoots() {
            tls.usesSystemRoots = true;
            return this;
        }

        /**
         * Sets a client certificate from memory, for mTLS. Requires {@link #tlsCa} or {@link
         * #tlsSystemRoots}.
         *
         * @param certificatePem the PEM text of the certificate chain
         * @param keyPem the PEM text of the unencrypted private key
         * @return this builder
         */
        public Builder tlsIdentity(String certificatePem, String keyPem) {
            tls.pem.putAll(Map.of("tls.crt", certificatePem, "tls.key", keyPem));
            return this;
        }

        /**
         * Enables TLS 1.3, with your own trust and key managers. Host names are still verified.
         *
         * @param context an initialized context
         * @return this builder
         */
        public Builder tlsContext(SSLContext context) {
            tls.context = Objects.requireNonNull(context);
            return this;
        }

        /**
         * Sets the auth token. Requires TLS unless all endpoints are loopback addresses.
         *
         * @param token an auth token generated by {@code raftlock token}
         * @return this builder
         */
        public Builder authToken(String token) {
            this.token = Objects.requireNonNull(token);
            tokenFile = null;
            return this;
        }

        /**
         * Reads the auth token from a file, which can be replaced while the client is running.
         *
         * @param file the file containing the auth token
         * @return this builder
         */
        public Builder authTokenFile(Path file) {
            tokenFile = Objects.requireNonNull(file);
            return this;
        }

        /**
         * {@return a new client} The client does not connect until it is first used.
         *
         * @throws RaftLockException of kind {@code INVALID} if a setting or file is invalid, or if
         *     TLS settings conflict, and of kind {@code OTHER} if the JVM cannot start the client's
         *     threads
         */
        public RaftLock build() {
            var servers = Endpoint.parse(endpoints, tls.isEnabled());
            boolean hasToken = token != null || tokenFile != null;
            if (hasToken
                    && !tls.isEnabled()
                    && !servers.stream().allMatch(Endpoint::isThisMachine)) {
                throw RaftLockException.invalid(
                        "an auth token requires TLS for non-loopback endpoints; set a certificate directory");
            }
            Connection.initializeJdk();
            // Also initialized early, because its first use needs a file descriptor.
            UUID.randomUUID();
            var credentials = new Credentials(tls.open(), token, tokenFile);
            var cluster =
                    new Cluster(servers, credentials, resolver, connectTimeout, new Events(hook));
            return new RaftLock(
                    cluster,
                    owner != null ? owner : hostName() + ":" + ProcessHandle.current().pid(),
                    defaults.copy());
        }

        RaftLock buildWith(Cluster.Responder responder) {
            return new RaftLock(new Cluster(responder, new Events(hook)), "stub", defaults.copy());
        }

        Builder resolver(Cluster.Resolver resolver) {
            this.resolver = resolver;
            return this;
        }

        private static String hostName() {
            try {
                // Prefer /proc, because the JDK uses DNS, which may be slow or may not know this
                // host.
                var ofLinux = Path.of("/proc/sys/kernel/hostname");
                return Files.isReadable(ofLinux)
                        ? Credentials.read(ofLinux).strip()
                        : InetAddress.getLocalHost().getHostName();
            } catch (UnknownHostException unknown) {
                return "localhost";
            }
        }
    }
}
