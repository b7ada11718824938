package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.until;

import java.time.Duration;
import java.util.Set;
import java.util.concurrent.locks.LockSupport;

/** After a redeploy, the client's idle threads outlive the class loader of their application. */
final class RedeployChecks {
    private RedeployChecks() {}

    static void idleThreadsExitWithoutLoadingAClass(FakeServer server) throws Exception {
        var deployment = new Deployment();
        deployment.call(RedeployChecks.class, "useAndCloseAClient", server.endpoint());
        var origin = deployment.loadClass(Background.class.getName()).getDeclaredField("origin");
        origin.setAccessible(true);
        equal(false, deployment.threads().isEmpty());
        until(() -> deployment.threads().stream().allMatch(RedeployChecks::isIdle));

        deployment.stop();
        var idleTime = Duration.ofMillis(Background.IDLE_MAX).toNanos();
        for (int step = 0; !deployment.threads().isEmpty(); step++) {
            equal(true, step < 100);
            origin.setLong(null, origin.getLong(null) - idleTime); // Advances the clock.
            for (var thread : deployment.threads()) {
                LockSupport.unpark(thread);
                thread.join(100);
            }
        }
        equal(Set.of(), deployment.rejected);
    }

    private static void useAndCloseAClient(String endpoint) throws Exception {
        try (var client = Checks.patient(RaftLock.builder().endpoints(endpoint))) {
            client.lock("a").run(Guard::check);
        }
    }

    private static boolean isIdle(Thread thread) {
        var blocker = LockSupport.getBlocker(thread);
        return blocker != null && blocker.getClass().getPackageName().equals("raftlock");
    }
}
