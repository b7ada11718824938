package raftlock;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.InputStream;
import java.util.Locale;
import java.util.function.Consumer;

/** Parses one HTTP/1.1 response (RFC 9112), as a server or a proxy sends it. */
final class ResponseReader {
    /** A server's largest message is 384 KiB, which JSON escaping can inflate sixfold. */
    private static final int MESSAGE_BYTES_MAX = 4 << 20;

    /**
     * The size limit for the headers, and for the framing of each chunk. Servers send a few hundred
     * bytes, and proxies add some.
     */
    private static final int HEAD_BYTES_MAX = 64 << 10;

    /** The first byte of a TLS alert. */
    private static final int TLS_ALERT = 0x15;

    private static final long UNTIL_CLOSED = -1;

    private final InputStream input;
    private final ByteArrayOutputStream message = new ByteArrayOutputStream();
    private int headBytes;
    private int status;
    private String cluster = "";
    private long length = UNTIL_CLOSED;
    private boolean isChunked;
    private boolean keepsAlive;

    /** `input` must support mark. */
    ResponseReader(InputStream input) {
        this.input = input;
    }

    /**
     * Reads the response. If `lines` is not null, it receives the body of a successful response
     * line by line.
     */
    Response read(Consumer<Response> lines) throws IOException {
        do {
            readStatus();
            readHeaders();
        } while (status < 200);
        var sink = status == 200 ? lines : null;
        if (isChunked) {
            readChunks(sink);
        } else {
            readBody(length, sink);
        }
        return takeMessage();
    }

    /** Whether the connection can carry another request. */
    boolean keepsAlive() {
        return keepsAlive && (isChunked || length != UNTIL_CLOSED);
    }

    private void readStatus() throws IOException {
        // Check the first byte before reading a line, because another protocol may never send a
        // newline.
        input.mark(1);
        int first = input.read();
        input.reset();
        if (first == TLS_ALERT) {
            throw new IOException(
                    "server requires TLS; set a certificate directory or RAFTLOCK_TLS");
        }
        var line = first == 'H' ? readLine() : "";
        if (!line.startsWith("HTTP/1.") || line.length() < 12) {
            throw new IOException("not an HTTP/1.1 response: " + Failure.PORT_HINT);
        }
        status = (int) number(line.substring(9, 12), 10);
        keepsAlive = line.startsWith("HTTP/1.1");
    }

    private void readHeaders() throws IOException {
        for (var line = readLine(); !line.isEmpty(); line = readLine()) {
            int colon = line.indexOf(':');
            var value = line.substring(colon + 1).strip();
            switch (line.substring(0, Math.max(colon, 0)).toLowerCase(Locale.ROOT)) {
                case "raftlock-cluster-id" -> cluster = value;
                case "content-length" -> length = number(value, 10);
                case "transfer-encoding" -> isChunked = value.equalsIgnoreCase("chunked");
                case "connection" ->
                        keepsAlive &= !value.toLowerCase(Locale.ROOT).contains("close");
                default -> {}
            }
        }
    }

    private void readChunks(Consumer<Response> lines) throws IOException {
        while (true) {
            headBytes = 0;
            long size = number(readLine().split(";", 2)[0].strip(), 16);
            if (size == 0) {
                break;
            }
            readBody(size, lines);
            if (!readLine().isEmpty()) {
                throw new IOException("response has a chunk of the wrong size");
            }
        }
        while (!readLine().isEmpty()) {
            continue; // Trailers.
        }
    }

    private void readBody(long size, Consumer<Response> lines) throws IOException {
        var buffer = new byte[512];
        for (long left = size == UNTIL_CLOSED ? Long.MAX_VALUE : size; left > 0; ) {
            int count = input.read(buffer, 0, (int) Math.min(left, buffer.length));
            if (count < 0 && size == UNTIL_CLOSED) {
                return;
            }
            if (count < 0) {
                throw truncated();
            }
            left -= count;
            int start = 0;
            for (int at = 0; lines != null && at < count; at++) {
                if (buffer[at] != '\n') {
                    continue;
                }
                message.write(buffer, start, at - start);
                lines.accept(takeMessage());
                start = at + 1;
            }
            message.write(buffer, start, count - start);
            if (message.size() > MESSAGE_BYTES_MAX) {
                throw new IOException("response is too large");
            }
        }
    }

    private String readLine() throws IOException {
        var line = new StringBuilder();
        for (int next = input.read(); next != '\n'; next = input.read()) {
            if (next < 0) {
                throw truncated();
            }
            if (++headBytes > HEAD_BYTES_MAX) {
                throw new IOException("response headers are too large");
            }
            if (next != '\r') {
                line.append((char) next);
            }
        }
        return line.toString();
    }

    private Response takeMessage() {
        var text = message.toString(UTF_8);
        message.reset();
        return new Response(status, cluster, text);
    }

    private static long number(String text, int radix) throws IOException {
        try {
            return Integer.toUnsignedLong(Integer.parseUnsignedInt(text, radix));
        } catch (NumberFormatException wrong) {
            throw new IOException("response is not valid HTTP/1.1", wrong);
        }
    }

    private static IOException truncated() {
        return new IOException("connection closed in the middle of a response");
    }
}
