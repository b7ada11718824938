package raftlock;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.time.Duration;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * A TCP load balancer: a connection stays with the server that was the target when it was accepted.
 */
final class Balancer {
    /**
     * The server for new connections. If null, they are accepted and closed, as HAProxy does
     * without a healthy server.
     */
    volatile FakeServer target;

    final AtomicInteger accepted = new AtomicInteger();

    /** The clients' connections. */
    final Set<Socket> open = ConcurrentHashMap.newKeySet();

    private final ServerSocket listener =
            new ServerSocket(0, 512, InetAddress.getByName("127.0.0.1"));

    Balancer(FakeServer target) throws IOException {
        this.target = target;
        Checks.spawn(
                () -> {
                    while (true) {
                        forward(listener.accept());
                    }
                });
    }

    RaftLock.Builder builder() {
        var builder = RaftLock.builder().endpoints("127.0.0.1:" + listener.getLocalPort());
        return builder.connectTimeout(Duration.ofSeconds(Checks.LIMIT_SECONDS));
    }

    private void forward(Socket near) throws IOException {
        var server = target;
        accepted.incrementAndGet();
        if (server == null) {
            near.close();
            return;
        }
        var far = new Socket(listener.getInetAddress(), server.port());
        open.add(near);
        Checks.spawn(() -> copy(near, far));
        Checks.spawn(() -> copy(far, near));
    }

    private void copy(Socket from, Socket to) throws IOException {
        try (from;
                to) {
            to.setTcpNoDelay(true);
            from.getInputStream().transferTo(to.getOutputStream());
        } finally {
            open.remove(from);
        }
    }
}
