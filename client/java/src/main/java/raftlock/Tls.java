package raftlock;

import raftlock.RaftLockException.Kind;

import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.PrivateKey;
import java.security.PublicKey;
import java.security.Signature;
import java.security.cert.CRL;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.security.cert.X509Certificate;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Base64;
import java.util.HashMap;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Map;
import java.util.function.UnaryOperator;
import java.util.regex.Pattern;

import javax.net.ssl.KeyManager;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SNIHostName;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLParameters;
import javax.net.ssl.SSLSocket;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509TrustManager;

/**
 * A snapshot of a client's certificates, as JDK objects. They come from PEM text or from the
 * application's SSLContext.
 */
final class Tls {
    /** A block at the start of a line. Any other text before it comments it out. */
    private static final Pattern PEM =
            Pattern.compile(
                    "(?m)^[ \\t\\uFEFF]*-----BEGIN ([A-Z0-9 ]+)-----([^-]*)-----END \\1-----");

    /** `cat` puts the next block on the same line if a file lacks its final newline. */
    private static final Pattern PEM_END_MARKER = Pattern.compile("-----END [A-Z0-9 ]+-----");

    /** The kind of a subject alternative name (RFC 5280, 4.2.1.6). */
    private static final Integer DNS_NAME = 2;

    private final Map<String, String> files;

    /** Exactly one of `authorities` and `given` is null. */
    private final X509TrustManager authorities;

    private final SSLContext given;
    private final List<CRL> revoked = new ArrayList<>();

    /** The contexts are cached, because they keep TLS sessions, which speed up later handshakes. */
    private final Map<Endpoint, SSLContext> contexts = new IdentityHashMap<>();

    private KeyManager[] identity = {};

    /**
     * Reads a certificate directory. Returns `before` (which may be null) if nothing has changed.
     * Every file in `before` must still exist.
     */
    static Tls read(Path folder, Tls before) {
        var files = new HashMap<String, String>();
        for (var name : List.of("ca.crt", "tls.crt", "tls.key", "crl.pem")) {
            boolean isNeeded = before != null && before.files.containsKey(name);
            if (isNeeded || !Files.notExists(folder.resolve(name))) {
                files.put(name, Credentials.read(folder.resolve(name)));
            }
        }
        if (before != null && before.files.equals(files)) {
            return before;
        }
        if (!files.containsKey("ca.crt")) {
            throw RaftLockException.invalid(folder.resolve("ca.crt") + ": file is missing");
        }
        return new Tls(files, file -> folder.resolve(file).toString());
    }

    /**
     * `files` are named as in a certificate directory. Without ca.crt, the JVM's default trust
     * store applies.
     */
    static Tls ofPem(Map<String, String> files) {
        return new Tls(
                files,
                Map.of(
                                "ca.crt",
                                "CA certificates",
                                "tls.crt",
                                "client certificate",
                                "tls.key",
                                "client key")
                        ::get);
    }

    Tls(SSLContext given) {
        this.given = given;
        files = Map.of();
        authorities = null;
    }

    /** `source` maps a file name to its description in error messages. */
    private Tls(Map<String, String> files, UnaryOperator<String> source) {
        this.files = files;
        given = null;
        var file = "ca.crt";
        try {
            var trust = TrustManagerFactory.getInstance("PKIX");
            trust.init(files.containsKey(file) ? trustStore() : null);
            authorities = (X509TrustManager) trust.getTrustManagers()[0];
            file = "crl.pem";
            if (files.containsKey(file)) {
                revoked.addAll(
                        CertificateFactory.getInstance("X.509")
                                .generateCRLs(items(file, "X509 CRL")));
            }
            if (!files.containsKey("tls.crt") && !files.containsKey("tls.key")) {
                return;
            }
            file = "tls.crt";
            var chain = certificates(file);
            chain[0].checkValidity();
            file = "tls.key";
            var store = emptyStore();
            store.setKeyEntry("client", key(chain[0].getPublicKey()), new char[0], chain);
            var keys = KeyManagerFactory.getInstance("SunX509");
            keys.init(store, new char[0]);
            identity = keys.getKeyManagers();
        } catch (GeneralSecurityException | IOException | IllegalArgumentException error) {
            throw new RaftLockException(
                    Kind.INVALID, source.apply(file) + ": " + error.getMessage(), error);
        }
    }

    /**
     * Runs the TLS handshake on a connected socket. The certificate must match the endpoint's host,
     * whichever address was dialed.
     */
    Socket handshake(Socket socket, Endpoint endpoint)
            throws GeneralSecurityException, IOException {
        var name = endpoint.isAddress() ? null : endpoint.host().replaceFirst("\\.$", "");
        var address = socket.getInetAddress().getHostAddress();
        var secured =
                (SSLSocket)
                        context(endpoint, name)
                                .getSocketFactory()
                                .createSocket(socket, address, endpoint.port(), true);
        var parameters = new SSLParameters(null, new String[] {"TLSv1.3"});
        if (name == null) {
            parameters.setEndpointIdentificationAlgorithm("HTTPS");
        } else if (!name.contains("_")) {
            // The JDK rejects underscores, which Compose names have. `checkName` covers all names.
            parameters.setEndpointIdentificationAlgorithm("HTTPS");
            parameters.setServerNames(List.of(new SNIHostName(name)));
        }
        secured.setSSLParameters(parameters);
        secured.startHandshake();
        if (given != null) {
            checkName((X509Certificate) secured.getSession().getPeerCertificates()[0], name);
        }
        return secured;
    }

    synchronized SSLContext context(Endpoint endpoint, String name)
            throws GeneralSecurityException {
        var context = given != null ? given : contexts.get(endpoint);
        if (context != null) {
            return context;
        }
        context = SSLContext.getInstance("TLSv1.3");
        context.init(identity, new TrustManager[] {new Verifier(name)}, null);
        contexts.put(endpoint, context);
        return context;
    }

    /**
     * Requires a matching DNS subject alternative name. The JDK's own check would also accept the
     * common name, or the resolved address.
     */
    private static void checkName(X509Certificate certificate, String name)
            throws CertificateException {
        var names = certificate.getSubjectAlternativeNames();
        if (name != null
                && (names == null || names.stream().noneMatch(entry -> fits(entry, name)))) {
            throw new CertificateException("server certificate is not valid for " + name);
        }
    }

    private static boolean fits(List<?> entry, String name) {
        if (DNS_NAME.equals(entry.get(0)) && entry.get(1) instanceof String shown) {
            return shown.equalsIgnoreCase(name) || shown.equalsIgnoreCase(wildcardFor(name));
        }
        return false;
    }

    /** Replaces the first label with an asterisk. */
    private static String wildcardFor(String name) {
        return name.replaceFirst("^[^.]+\\.", "*.");
    }

    private KeyStore trustStore() throws GeneralSecurityException, IOException {
        var store = emptyStore();
        for (var authority : certificates("ca.crt")) {
            store.setCertificateEntry("ca" + store.size(), authority);
        }
        return store;
    }

    private static KeyStore emptyStore() throws GeneralSecurityException, IOException {
        // The store stays in memory, and PKCS12 encryption would be slow.
        var store = KeyStore.getInstance("JKS");
        store.load(null, null);
        return store;
    }

    private X509Certificate[] certificates(String file)
            throws GeneralSecurityException, IOException {
        return CertificateFactory.getInstance("X.509")
                .generateCertificates(items(file, "CERTIFICATE"))
                .toArray(X509Certificate[]::new);
    }

    private ByteArrayInputStream items(String file, String kind) throws IOException {
        if (!files.containsKey(file)) {
            throw new IOException("file is missing");
        }
        var bytes = new ByteArrayOutputStream();
        PEM.matcher(PEM_END_MARKER.matcher(files.get(file)).replaceAll("$0\n"))
                .results()
                .filter(item -> item.group(1).endsWith(kind))
                .forEach(item -> bytes.writeBytes(Base64.getMimeDecoder().decode(item.group(2))));
        if (bytes.size() == 0) {
            throw new IOException("contains no complete PEM " + kind + " block");
        }
        return new ByteArrayInputStream(bytes.toByteArray());
    }

    private PrivateKey key(PublicKey certified) throws GeneralSecurityException, IOException {
        var text = files.getOrDefault("tls.key", "");
        if (text.contains("ENCRYPTED")) {
            throw new IOException("key is encrypted; decrypt it with `openssl pkey -in tls.key`");
        }
        var bytes = items("tls.key", "PRIVATE KEY").readAllBytes();
        var spec =
                new PKCS8EncodedKeySpec(
                        text.contains("BEGIN PRIVATE KEY")
                                ? bytes
                                : pkcs8(bytes, certified.getEncoded()));
        var kind = certified.getAlgorithm();
        var key = KeyFactory.getInstance(kind).generatePrivate(spec);
        var signature =
                Signature.getInstance(
                        Map.of("EC", "SHA256withECDSA", "RSA", "SHA256withRSA")
                                .getOrDefault(kind, kind));
        signature.initSign(key);
        signature.update(certified.getEncoded());
        var signed = signature.sign();
        signature.initVerify(certified);
        signature.update(certified.getEncoded());
        if (!signature.verify(signed)) {
            throw new IOException("key does not match tls.crt");
        }
        return key;
    }

    /**
     * Converts an "RSA PRIVATE KEY" or "EC PRIVATE KEY", which the JDK cannot read, to PKCS #8.
     * That wraps the same bytes with a version and the algorithm identifier, which is copied from
     * the public key.
     */
    private static byte[] pkcs8(byte[] key, byte[] publicKey) {
        int start = 2 + (publicKey[1] < 0 ? publicKey[1] & 0x7f : 0);
        var algorithm = Arrays.copyOfRange(publicKey, start, start + 2 + publicKey[start + 1]);
        return der(0x30, der(0x02, new byte[1]), algorithm, der(0x04, key));
    }

    private static byte[] der(int tag, byte[]... parts) {
        int length = Arrays.stream(parts).mapToInt(part -> part.length).sum();
        var bytes = new ByteArrayOutputStream();
        bytes.write(tag);
        if (length > 0x7f) {
            bytes.write(length > 0xff ? 0x82 : 0x81);
        }
        if (length > 0xff) {
            bytes.write(length >> 8);
        }
        bytes.write(length);
        for (var part : parts) {
            bytes.writeBytes(part);
        }
        return bytes.toByteArray();
    }

    /** Adds the revocation list and the stricter check of the host name. */
    private final class Verifier implements X509TrustManager {
        private final String name;

        Verifier(String name) {
            this.name = name;
        }

        @Override
        public void checkServerTrusted(X509Certificate[] chain, String type)
                throws CertificateException {
            try {
                authorities.checkServerTrusted(chain, type);
            } catch (CertificateException wrong) {
                var roots = files.containsKey("ca.crt") ? "ca.crt" : "the JVM's trust store";
                throw new CertificateException(
                        "cannot verify the server certificate against "
                                + roots
                                + ": "
                                + wrong.getMessage(),
                        wrong);
            }
            for (var list : revoked) {
                if (Arrays.stream(chain).anyMatch(list::isRevoked)) {
                    throw new CertificateException("server certificate is revoked");
                }
            }
            checkName(chain[0], name);
        }

        @Override
        public void checkClientTrusted(X509Certificate[] chain, String type)
                throws CertificateException {
            throw new CertificateException("client certificates are not accepted here");
        }

        @Override
        public X509Certificate[] getAcceptedIssuers() {
            return authorities.getAcceptedIssuers();
        }
    }
}
