package raftlock;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.net.InetAddress;
import java.net.UnknownHostException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.function.Function;

/**
 * A client for one RaftLock cluster. The client is thread-safe and connects on first use.
 *
 * <pre>{@code
 * try (var client = RaftLock.create("127.0.0.1:50051"); var guard = client.lock("payment:42").acquire()) {
 *     charge(42, guard.token()); // interrupted if the lock is lost
 * }
 * }</pre>
 */
public final class RaftLock implements AutoCloseable {
    final Cluster cluster;
    final String owner;
    final Releases releases = new Releases();

    private final long ttl;
    /** Waits, watches and guards. */
    private final Set<Runnable> listeners = new HashSet<>();
    private final Set<CompletableFuture<?>> unfinished = ConcurrentHashMap.newKeySet();
    private volatile boolean isClosed;

    private RaftLock(Cluster cluster, String owner, long ttl) {
        this.cluster = cluster;
        this.owner = owner;
        this.ttl = ttl;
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

    /**
     * {@return a request for the named locks} Nothing is acquired until you call a method such as {@link LockRequest#acquire()}.
     *
     * @param names 1 to 64 lock names, to acquire all or nothing
     */
    public LockRequest lock(String... names) {
        return LockRequest.of(this, List.of(names), ttl);
    }

    /**
     * {@return the current state of a lock}
     *
     * @param name the lock name
     * @throws InterruptedException if the thread is interrupted
     */
    public LockState get(String name) throws InterruptedException {
        checkOpen();
        return LockState.of(await(new Call(cluster, "GetLock", Map.of("resourceId", name)).start(cluster.setup.patience())).json());
    }

    /**
     * {@return a watch that reports changes to a lock} Use it in a try-with-resources statement.
     *
     * @param name the lock name
     */
    public Watch watch(String name) {
        return new Watch(this, name);
    }

    /**
     * Cancels waiting calls and watches, interrupts other threads that hold locks, and waits up to 5 seconds for their releases and for
     * background releases. A lock that is still in use is not released: each guard keeps renewing until its own {@link Guard#close()}
     * is called.
     */
    @Override
    public void close() {
        List<Runnable> told;
        synchronized (listeners) {
            isClosed = true;
            told = List.copyOf(listeners);
            listeners.clear();
        }
        told.forEach(Runnable::run);
        var all = CompletableFuture.allOf(unfinished.toArray(CompletableFuture<?>[]::new)).exceptionally(endsWithItsLease -> null);
        var timer = Background.at(Background.now() + Call.PATIENCE, () -> all.complete(null));
        all.join();
        timer.cancel(false);
        cluster.close();
    }

    boolean isClosed() {
        return isClosed;
    }

    void checkOpen() {
        if (isClosed) throw RaftLockException.closed();
    }

    void tellAtClose(Runnable listener) {
        synchronized (listeners) {
            checkOpen();
            listeners.add(listener);
        }
    }

    void forget(Runnable listener) {
        synchronized (listeners) {
            listeners.remove(listener);
        }
    }

    <T> CompletableFuture<T> finishBeforeClose(CompletableFuture<T> work) {
        if (unfinished.add(work)) work.whenComplete((value, error) -> unfinished.remove(work));
        return work;
    }

    /** An interrupt or the close of the client cancels the call. */
    <T> T await(CompletableFuture<T> call) throws InterruptedException {
        Runnable cancel = () -> call.cancel(false);
        try {
            tellAtClose(cancel);
            return call.get();
        } catch (CancellationException cancelled) {
            throw RaftLockException.closed();
        } catch (ExecutionException failed) {
            throw Failure.toError(failed.getCause());
        } finally {
            forget(cancel);
            cancel.run();
        }
    }

    /** Configures a client. If a setting is specified more than once, the last value applies. */
    public static final class Builder {
        private String endpoints = "";
        private String owner;
        private long ttl = 30_000;
        private Path tls;
        private String token;
        private Path tokenFile;
        private Cluster.Resolver resolver = InetAddress::getAllByName;

        private Builder() {}

        /**
         * Applies {@code RAFTLOCK_ENDPOINTS}, {@code RAFTLOCK_TLS}, {@code RAFTLOCK_AUTH_TOKEN} and {@code RAFTLOCK_AUTH_TOKEN_FILE}. The
         * auth token file takes precedence over the auth token. Empty variables are ignored.
         *
         * @param variables the environment, usually {@link System#getenv()}
         * @return this builder
         */
        public Builder environment(Map<String, String> variables) {
            Function<String, Optional<String>> value = name -> Optional.ofNullable(variables.get(name)).filter(text -> !text.isEmpty());
            value.apply("RAFTLOCK_ENDPOINTS").ifPresent(this::endpoints);
            value.apply("RAFTLOCK_TLS").map(Path::of).ifPresent(this::tls);
            value.apply("RAFTLOCK_AUTH_TOKEN").ifPresent(this::authToken);
            value.apply("RAFTLOCK_AUTH_TOKEN_FILE").map(Path::of).ifPresent(this::authTokenFile);
            return this;
        }

        /**
         * Sets the servers to connect to. Each address that a DNS name resolves to counts as one server.
         *
         * @param endpoints the servers as {@code host:port}, in separate arguments or comma-separated
         * @return this builder
         */
        public Builder endpoints(String... endpoints) {
            this.endpoints = String.join(",", endpoints);
            return this;
        }

        /**
         * Sets the holder name that other clients see. It does not have to be unique, and defaults to {@code host:pid}.
         *
         * @param owner the name, 1 to 256 bytes
         * @return this builder
         */
        public Builder owner(String owner) {
            int bytes = owner.getBytes(UTF_8).length;
            if (bytes < 1 || bytes > 256) throw RaftLockException.invalid("owner must be 1 to 256 bytes, got " + bytes);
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
            this.ttl = LockRequest.checkedTtl(ttl);
            return this;
        }

        /**
         * Enables TLS 1.3. The files can be replaced while the client is running.
         *
         * @param folder a certificate directory containing ca.crt, and optionally tls.crt and tls.key (for mTLS) and crl.pem
         * @return this builder
         */
        public Builder tls(Path folder) {
            tls = Objects.requireNonNull(folder);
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
         * @throws RaftLockException of kind {@code INVALID} if a setting or file is invalid
         */
        public RaftLock build() {
            var servers = Endpoint.parse(endpoints, tls != null);
            if ((token != null || tokenFile != null) && tls == null && !servers.stream().allMatch(Endpoint::isThisMachine)) {
                throw RaftLockException.invalid("an auth token requires TLS for non-loopback endpoints; set a certificate directory");
            }
            var cluster = new Cluster(servers, new Credentials(tls, token, tokenFile), resolver);
            return new RaftLock(cluster, owner != null ? owner : hostName() + ":" + ProcessHandle.current().pid(), ttl);
        }

        Builder resolver(Cluster.Resolver resolver) {
            this.resolver = resolver;
            return this;
        }

        private static String hostName() {
            try {
                // The JDK's way asks DNS, which may take long or not know this host.
                var ofLinux = Path.of("/proc/sys/kernel/hostname");
                return Files.isReadable(ofLinux) ? Credentials.read(ofLinux).strip() : InetAddress.getLocalHost().getHostName();
            } catch (UnknownHostException unknown) {
                return "localhost";
            }
        }
    }
}
