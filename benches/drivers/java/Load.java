import java.time.Duration;
import java.util.ArrayList;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import raftlock.Guard;
import raftlock.RaftLock;

/** Load through RaftLock's Java client. */
public class Load extends Loop {
    static final Duration TTL = Duration.ofSeconds(30);
    /** Enough to acquire 1,000 locks per second at a round trip of 100 ms. */
    static final int ACQUIRING_THREADS = 128;

    private RaftLock client;

    public static void main(String[] arguments) {
        new Load().serve();
    }

    @Override
    AutoCloseable connect(String endpoints) {
        var builder = RaftLock.builder().environment(System.getenv()).endpoints(endpoints);
        var maxHold = System.getenv("LOAD_MAX_HOLD_SECS");
        if (maxHold != null) builder.defaultMaxHold(Duration.ofSeconds(Long.parseLong(maxHold)));
        client = builder.build();
        return client;
    }

    @Override
    Mutex mutex(String name) {
        // The field changes with the next `connect`.
        var client = this.client;
        return () -> client.lock(name).acquire();
    }

    @Override
    String run(String workload, int count, long nanos, String endpoints) throws Exception {
        if (workload.equals("hold")) return hold(RaftLock.create(endpoints), count, nanos) + " " + nanos / 1e9;
        return super.run(workload, count, nanos, endpoints);
    }

    static long hold(RaftLock client, int count, long nanos) throws Exception {
        var threads = Executors.newScheduledThreadPool(ACQUIRING_THREADS);
        var acquiring = new ArrayList<Future<Guard>>();
        for (int number = 0; number < count; number++) {
            var request = client.lock("held-" + number).ttl(TTL).withoutInterrupt();
            acquiring.add(threads.schedule(request::acquire, TTL.toNanos() / 3 * number / count, TimeUnit.NANOSECONDS));
        }
        var guards = new ArrayList<Guard>();
        for (var guard : acquiring) guards.add(guard.get());
        threads.shutdown();
        System.out.println("start");
        TimeUnit.NANOSECONDS.sleep(nanos);
        return guards.stream().filter(Guard::isHeld).count();
    }
}
