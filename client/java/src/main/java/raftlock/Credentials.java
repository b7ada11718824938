package raftlock;

import static java.nio.charset.StandardCharsets.UTF_8;

import raftlock.RaftLockException.Kind;

import java.io.FileInputStream;
import java.io.IOException;
import java.nio.file.Path;
import java.util.function.Supplier;

/** The auth token and the certificates of a client. Renewals never wait for a file. */
final class Credentials {
    /** The size limit for a credential file, far above that of any certificate revocation list. */
    private static final int FILE_BYTES_MAX = 64 << 20;

    /**
     * Short enough that a renewal with the shortest TTL can be retried with a replaced auth token.
     */
    private static final long TOKEN_READ_INTERVAL = 100;

    /**
     * Leaves room for the other headers. Servers discard a request with more than 16 KiB of
     * headers, without saying why.
     */
    private static final int TOKEN_BYTES_MAX = 15 * 1024;

    private final Supplier<Tls> tls;
    private final String token;
    private final Reloading<String> tokenFile;

    /** `token` and `file` may be null. The file takes precedence. */
    Credentials(Supplier<Tls> tls, String token, Path file) {
        this.tls = tls;
        this.token = file == null && token != null ? checked(token, "the auth token") : null;
        tokenFile =
                file == null
                        ? null
                        : new Reloading<>(old -> loadToken(file, old), TOKEN_READ_INTERVAL);
    }

    /**
     * Rereads the auth token, for calls that would fail if it were stale. Null if there is none.
     * Also reloads the certificates, so that the first call after an idle period does not send the
     * auth token to a server whose certificate has since been revoked.
     */
    String freshToken() {
        if (tls instanceof Reloading<?> files) {
            files.catchUp();
        }
        return tokenFile == null ? token : tokenFile.fresh();
    }

    /**
     * The last auth token that was read, or null. Renewals and probes use this, because they are
     * retried after a rejection.
     */
    String cachedToken() {
        return tokenFile == null ? token : tokenFile.get();
    }

    /**
     * The current certificates, or null without TLS. Returns the same object as long as the files
     * are unchanged.
     */
    Tls tls() {
        return tls.get();
    }

    /** Text to append to an error: the files whose last reload failed, if any. */
    String reloadFailures() {
        var ofToken = tokenFile == null ? "" : tokenFile.failureSuffix();
        var ofTls = tls instanceof Reloading<?> files ? files.failureSuffix() : "";
        return ofToken + ofTls;
    }

    /** The text of a file, without byte order marks. */
    static String read(Path file) {
        try (var in = new FileInputStream(file.toFile())) {
            return new String(in.readNBytes(FILE_BYTES_MAX), UTF_8).replace("\uFEFF", "");
        } catch (IOException error) {
            throw new RaftLockException(Kind.INVALID, "cannot read " + error.getMessage(), error);
        }
    }

    /** An error shows the path only after a first read has proved that it is a file. */
    private static String loadToken(Path file, String previous) {
        var text = previous == null ? readToken(file) : read(file);
        return checked(text, "the auth token in " + file);
    }

    /**
     * The exception has neither the path nor a cause, because the path may be an auth token that
     * was set there by mistake.
     */
    private static String readToken(Path file) {
        try {
            return read(file);
        } catch (RaftLockException unreadable) {
            var why =
                    file.toFile().exists()
                            ? "check its type and permissions"
                            : "no such file, or no access to its directory";
            throw RaftLockException.invalid("cannot read the auth token file: " + why);
        }
    }

    /**
     * Validates an auth token, which is sent verbatim in a header. The error message must not
     * include it.
     */
    private static String checked(String text, String what) {
        var token = text.strip();
        if (token.isEmpty()) {
            throw RaftLockException.invalid(what + " is empty");
        }
        if (token.length() > TOKEN_BYTES_MAX) {
            throw RaftLockException.invalid(
                    what
                            + " is too long: "
                            + token.length()
                            + " bytes do not fit in a request header");
        }
        if (token.chars().allMatch(c -> c > ' ' && c <= '~')) {
            return token;
        }
        throw RaftLockException.invalid(what + " must be printable ASCII without spaces");
    }
}
