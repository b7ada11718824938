package raftlock;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.Map;

/**
 * Checks the sizes of the application's text against the highest limits that a cluster can have.
 * The servers cannot do that alone: they close the connection while a much larger request is still
 * being sent, which looks like an outage.
 */
final class Sizes {
    private static final int NAME_BYTES_MAX = 512;
    private static final int METADATA_BYTES_MAX = 4_096;
    private static final int REASON_BYTES_MAX = 256;

    private Sizes() {}

    static void checkName(String name) {
        check("a lock name", bytes(name), NAME_BYTES_MAX);
    }

    static void checkPrefix(String prefix) {
        check("a prefix", bytes(prefix), NAME_BYTES_MAX);
    }

    static void checkReason(String reason) {
        check("a reason", bytes(reason), REASON_BYTES_MAX);
    }

    static void checkMetadata(Map<String, String> metadata) {
        long total = 0;
        for (var entry : metadata.entrySet()) {
            total += bytes(entry.getKey()) + bytes(entry.getValue());
        }
        check("metadata", total, METADATA_BYTES_MAX);
    }

    private static long bytes(String text) {
        return text.getBytes(UTF_8).length;
    }

    private static void check(String what, long bytes, int most) {
        if (bytes > most) {
            throw RaftLockException.invalid(
                    what + " must be at most " + most + " bytes, got " + bytes);
        }
    }
}
