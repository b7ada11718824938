package raftlock;

import static raftlock.Checks.equal;

import java.nio.file.Path;
import java.security.Provider;
import java.security.SecureRandomSpi;
import java.security.Security;
import java.util.UUID;

/** Processes that are restored from one snapshot draw the same random numbers. */
final class SnapshotChecks {
    private SnapshotChecks() {}

    static void requestIdsDifferAlthoughTheRandomNumbersRepeat(FakeServer server) throws Exception {
        // The source of random UUIDs can only be replaced before its first use, so in a new JVM.
        var java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
        var classPath = System.getProperty("java.class.path");
        var main = SnapshotChecks.class.getName();
        var command = new ProcessBuilder(java, "-cp", classPath, main, server.endpoint());
        equal(0, command.inheritIO().start().waitFor());

        equal(2, server.seen("Lock", "requestId").size());
    }

    public static void main(String[] endpoints) throws Exception {
        Security.insertProviderAt(new ZeroProvider(), 1);
        equal(UUID.randomUUID(), UUID.randomUUID());

        try (var client = Checks.patient(RaftLock.builder().endpoints(endpoints))) {
            client.lock("a").run(Guard::check);
            client.lock("a").run(Guard::check);
        }
    }

    private static final class ZeroProvider extends Provider {
        private static final long serialVersionUID = 1;

        ZeroProvider() {
            super("Zeros", "1", "random numbers that are always zero");
            putService(
                    new Service(this, "SecureRandom", "Zeros", Zeros.class.getName(), null, null) {
                        @Override
                        public Object newInstance(Object unused) {
                            return new Zeros();
                        }
                    });
        }
    }

    private static final class Zeros extends SecureRandomSpi {
        private static final long serialVersionUID = 1;

        @Override
        protected void engineSetSeed(byte[] seed) {}

        @Override
        protected void engineNextBytes(byte[] bytes) {}

        @Override
        protected byte[] engineGenerateSeed(int length) {
            return new byte[length];
        }
    }
}
