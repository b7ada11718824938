package raftlock;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedInputStream;
import java.io.FilterInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Proxy;
import java.net.Socket;
import java.net.SocketException;
import java.security.GeneralSecurityException;
import java.util.function.Consumer;

/**
 * One HTTP/1.1 connection, which carries one request at a time on the caller's thread. The only
 * file that uses a socket.
 *
 * <p>The JDK's HttpClient is unsuitable for failover: it cannot connect without sending, cannot be
 * closed in Java 17, and does not distinguish time spent waiting for a server from time spent
 * loading classes.
 */
final class Connection {
    /**
     * The timeout for the TCP handshake, and for each read of the TLS handshake. It allows for two
     * lost SYNs.
     */
    private static final int DIAL_LIMIT = 5_000;

    /** The certificates that this connection uses. Null without TLS. */
    final Tls tls;

    /** Extra header lines for each request. */
    String headers = "";

    private final Endpoint endpoint;
    private final InetAddress address;
    private final SetupTime setup;
    private final Socket socket = new TimedSocket();
    private InputStream input;
    private OutputStream output;
    private volatile InputStream rawInput;

    /**
     * When the connection began waiting for the server, or NEVER while the next step is up to this
     * process.
     */
    private volatile long waitingSince = Background.NEVER;

    private volatile boolean isClosed;
    private long roundTrip;
    private int requests;
    private boolean isReusable;

    /**
     * A reused connection was closed before any response, which says nothing about the server:
     * proxies close idle connections.
     */
    static final class StaleException extends IOException {
        private static final long serialVersionUID = 1;
    }

    Connection(Endpoint endpoint, InetAddress address, Tls tls, SetupTime setup) {
        this.endpoint = endpoint;
        this.address = address;
        this.tls = tls;
        this.setup = setup;
    }

    /**
     * Initializes the JDK's socket classes without connecting. They load native libraries, and if
     * no file descriptor is free at that moment, they stay broken for the life of the JVM.
     */
    static void initializeJdk() {
        try (var socket = new Socket(Proxy.NO_PROXY)) {
            socket.setTcpNoDelay(true);
            InetAddress.getLoopbackAddress();
        } catch (IOException reportedByTheFirstCall) {
            // Creating a client does not need the network.
        }
    }

    /**
     * Connects. The caller must have called {@link SetupTime#begin}. That clock is paused while
     * this method waits for the server.
     */
    void open() throws IOException, GeneralSecurityException {
        socket.setTcpNoDelay(true);
        socket.setSoTimeout(DIAL_LIMIT);
        var target = new InetSocketAddress(address, endpoint.port());
        beginWait();
        try {
            socket.connect(target, DIAL_LIMIT);
            roundTrip = Background.now() - waitingSince;
        } finally {
            endWait();
        }
        var stream = tls == null ? socket : tls.handshake(socket, endpoint);
        socket.setSoTimeout(0);
        output = stream.getOutputStream();
        input = new BufferedInputStream(stream.getInputStream(), 2_048);
        isReusable = true;
    }

    /**
     * Sends a request. There is no timeout: {@link #close} cancels it. `token` may be null. `lines`
     * is null unless a stream is expected.
     */
    Response post(String method, String token, String body, Consumer<Response> lines)
            throws IOException {
        var request = request(method, token, body);
        isReusable = false;
        requests++;
        waitingSince = Background.now();
        try {
            exchange(request);
            var reader = new ResponseReader(input);
            // Only Watch lines reset the silence timer. In a Batch call, the result of one
            // operation says nothing about the others.
            var response =
                    reader.read(
                            !method.equals("Watch")
                                    ? lines
                                    : line -> {
                                        waitingSince = Background.now();
                                        lines.accept(line);
                                    });
            isReusable = reader.keepsAlive();
            return response;
        } finally {
            waitingSince = Background.NEVER;
        }
    }

    /**
     * How long the server has kept this connection waiting. 0 if the delay is ours, as in a process
     * that is short of CPU.
     */
    long silence() {
        long silence = Math.max(0, Background.now() - waitingSince);
        try {
            return silence > 0 && rawInput != null && rawInput.available() > 0 ? 0 : silence;
        } catch (IOException closed) {
            return silence;
        }
    }

    /** The duration of the TCP handshake. */
    long roundTrip() {
        return roundTrip;
    }

    int requests() {
        return requests;
    }

    boolean isReusable() {
        return isReusable && !isClosed;
    }

    /** Closes the TCP socket, from any thread. It skips the TLS shutdown, which could block. */
    void close() {
        isClosed = true;
        try {
            socket.close();
        } catch (IOException ignored) {
            // The descriptor is released anyway.
        }
    }

    /**
     * Encodes the request. The Host header has the IP address, because servers reject host names
     * that they do not know.
     */
    private byte[] request(String method, String token, String body) {
        var host = address.getHostAddress().split("%")[0];
        var text =
                new StringBuilder("POST /raftlock.v1.RaftLock/")
                        .append(method)
                        .append(" HTTP/1.1\r\nhost: ");
        if (host.contains(":")) {
            text.append('[').append(host).append(']');
        } else {
            text.append(host);
        }
        text.append(':')
                .append(endpoint.port())
                .append("\r\ncontent-type: application/json\r\n")
                .append(headers);
        if (token != null) {
            text.append("authorization: Bearer ").append(token).append("\r\n");
        }
        text.append("content-length: ").append(body.getBytes(UTF_8).length).append("\r\n\r\n");
        return text.append(body).toString().getBytes(UTF_8);
    }

    /** Sends the request, and waits for the first byte of the response. */
    private void exchange(byte[] request) throws IOException {
        try {
            output.write(request);
            input.mark(1);
            if (input.read() < 0) {
                throw new SocketException("end of stream");
            }
            input.reset();
        } catch (SocketException closed) {
            if (isClosed) {
                throw closed;
            }
            throw requests > 1
                    ? new StaleException()
                    : new IOException("closed without a response: " + Failure.PORT_HINT);
        }
    }

    private void beginWait() {
        setup.end();
        waitingSince = Background.now();
    }

    private void endWait() {
        waitingSince = Background.NEVER;
        setup.begin();
    }

    /**
     * Separates the waits of a TLS handshake from its computations, which take seconds in a cold
     * JVM that is short of CPU.
     */
    private final class TimedSocket extends Socket {
        TimedSocket() {
            super(Proxy.NO_PROXY);
        }

        @Override
        public InputStream getInputStream() throws IOException {
            rawInput = super.getInputStream();
            return new FilterInputStream(rawInput) {
                @Override
                public int read(byte[] bytes, int offset, int length) throws IOException {
                    if (input != null) {
                        return in.read(bytes, offset, length);
                    }
                    beginWait();
                    try {
                        return in.read(bytes, offset, length);
                    } finally {
                        endWait();
                    }
                }
            };
        }
    }
}
