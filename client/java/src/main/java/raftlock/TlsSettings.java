package raftlock;

import java.nio.file.Path;
import java.util.HashMap;
import java.util.Map;
import java.util.function.Supplier;
import java.util.stream.Stream;

import javax.net.ssl.SSLContext;

/** A builder's TLS settings, and their precedence. */
final class TlsSettings {
    /**
     * How often the files are reread. Certificates are replaced long before they expire, so this is
     * frequent enough.
     */
    private static final long READ_INTERVAL = 1_000;

    /** PEM text from memory, keyed by the corresponding file name in a certificate directory. */
    final Map<String, String> pem = new HashMap<>();

    Path directory;

    /** False if the directory is only from the environment. */
    boolean isDirectoryExplicit;

    boolean usesSystemRoots;
    SSLContext context;

    boolean isEnabled() {
        return directory != null || usesSystemRoots || context != null || !pem.isEmpty();
    }

    /**
     * Validates the settings. Returns a supplier of the current certificates, which supplies null
     * without TLS.
     */
    Supplier<Tls> open() {
        boolean hasRoots = usesSystemRoots || pem.containsKey("ca.crt");
        if (Stream.of(
                                isDirectoryExplicit,
                                usesSystemRoots,
                                pem.containsKey("ca.crt"),
                                context != null)
                        .filter(set -> set)
                        .count()
                > 1) {
            throw RaftLockException.invalid(
                    "conflicting TLS settings; use only one of tls, tlsCa, tlsSystemRoots and tlsContext");
        }
        if (pem.containsKey("tls.key") && !hasRoots) {
            throw RaftLockException.invalid("tlsIdentity requires tlsCa or tlsSystemRoots");
        }
        var fixed =
                context != null ? new Tls(context) : hasRoots ? Tls.ofPem(Map.copyOf(pem)) : null;
        if (fixed != null || directory == null) {
            return () -> fixed;
        }
        var files = directory; // Copied, because the builder can be changed later.
        return new Reloading<Tls>(before -> Tls.read(files, before), READ_INTERVAL);
    }
}
