package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.until;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;

/**
 * Before JDK 24, a virtual thread that waits inside a monitor pins its carrier, and the scheduler
 * has at most 256 carriers. These tests need JDK 21, and can fail only on JDK 21 to 23.
 */
final class VirtualThreadChecks {
    private static final int WATCHES = 1_024;

    private VirtualThreadChecks() {}

    static void waitingWatchesBlockNoOtherVirtualThread(FakeServer unused) throws Exception {
        try (var server = RaftLockTestServer.start();
                var watcher = Checks.patient(RaftLock.builder().endpoints(server.endpoint()));
                var holder = Checks.patient(RaftLock.builder().endpoints(server.endpoint()))) {
            var reads = new ArrayList<FutureTask<LockState>>();
            while (reads.size() < WATCHES) {
                var watch = watcher.watch("page");
                equal(List.of(), watch.next().holders());
                reads.add(new FutureTask<>(watch::next));

                var prefixWatch = watcher.watchAll("page");
                reads.add(new FutureTask<>(() -> prefixWatch.next().state()));
            }

            var readers = new ArrayList<Thread>();
            for (var read : reads) {
                readers.add(startVirtualThread(read));
            }
            until(() -> readers.stream().allMatch(VirtualThreadChecks::isWaiting));

            try (var guard = onVirtualThread(holder.lock("page").withoutInterrupt()::acquire)) {
                for (var read : reads) {
                    equal(guard.token(), read.get().holders().get(0).token());
                }
            }
        }
    }

    private static boolean isWaiting(Thread thread) {
        return thread.getState() == Thread.State.WAITING;
    }

    private static <T> T onVirtualThread(Callable<T> action) throws Exception {
        var task = new FutureTask<>(action);
        startVirtualThread(task);
        return task.get(Checks.LIMIT_SECONDS, TimeUnit.SECONDS);
    }

    /** Uses reflection, because the tests are compiled for Java 17. */
    private static Thread startVirtualThread(Runnable task) throws ReflectiveOperationException {
        var start = Thread.class.getMethod("startVirtualThread", Runnable.class);
        return (Thread) start.invoke(null, task);
    }
}
