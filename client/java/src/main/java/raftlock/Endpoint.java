package raftlock;

import java.util.LinkedHashSet;
import java.util.List;
import java.util.Locale;
import java.util.regex.Pattern;

/**
 * A server address as the user configured it. For an IPv6 address, `host` includes the brackets.
 */
record Endpoint(String host, int port) {
    private static final Pattern FORM =
            Pattern.compile(
                    "(?i)(?:(https?)://)?([\\w.-]+|\\[[\\da-f.]*:[\\da-f:.]+(?:%[\\w.-]+)?]):(\\d{1,5})/?");
    private static final String FORMS = "host:port or [IPv6 address]:port";

    static List<Endpoint> parse(String list, boolean hasTls) {
        var endpoints = new LinkedHashSet<Endpoint>();
        for (var text : list.split(",")) {
            if (text.isBlank()) {
                continue;
            }
            if (text.contains("@")) {
                throw RaftLockException.invalid(
                        "endpoints must not contain credentials (@); use host:port");
            }
            var parts = FORM.matcher(text.strip());
            var it = "endpoint \"" + text.strip() + "\" ";
            int port = parts.matches() ? Integer.parseInt(parts.group(3)) : 0;
            if (port < 1 || port > 65_535) {
                throw RaftLockException.invalid(it + "is not a valid address; use " + FORMS);
            }
            var scheme = parts.group(1);
            if (hasTls && "http".equalsIgnoreCase(scheme)) {
                throw RaftLockException.invalid(it + "uses http://, but TLS is configured");
            }
            if (!hasTls && "https".equalsIgnoreCase(scheme)) {
                throw RaftLockException.invalid(
                        it + "requires TLS; set a certificate directory containing ca.crt");
            }
            var host = parts.group(2);
            // A zone is case-sensitive.
            endpoints.add(
                    new Endpoint(host.contains("%") ? host : host.toLowerCase(Locale.ROOT), port));
        }
        if (endpoints.isEmpty()) {
            throw RaftLockException.invalid(
                    "no endpoints configured; pass host:port or set RAFTLOCK_ENDPOINTS");
        }
        return List.copyOf(endpoints);
    }

    boolean isAddress() {
        return host.startsWith("[") || host.matches("[\\d.]+");
    }

    boolean isThisMachine() {
        return host.matches("localhost|127(\\.(25[0-5]|2[0-4]\\d|1?\\d?\\d)){3}|\\[[0:]+:0*1\\]");
    }

    @Override
    public String toString() {
        return host + ":" + port;
    }
}
