import java.time.Duration;
import java.util.ArrayList;
import java.util.Scanner;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import raftlock.Guard;
import raftlock.RaftLock;

/** Load through the Java client, with a thread for each caller. README.md describes the commands. */
public class Load {
    static final Duration TTL = Duration.ofSeconds(30);
    /** Enough to acquire 1,000 locks per second at a round trip of 100 ms. */
    static final int ACQUIRING_THREADS = 128;

    public static void main(String[] arguments) {
        try (var input = new Scanner(System.in)) {
            while (input.hasNext()) {
                run(input.next(), input.nextInt(), Double.parseDouble(input.next()), input.next());
            }
        } catch (Exception failure) {
            failure.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
    }

    static void run(String workload, int count, double seconds, String endpoint) throws Exception {
        var client = RaftLock.create(endpoint);
        long nanos = (long) (seconds * 1e9);
        if (workload.equals("hold")) {
            System.out.println(hold(client, count, nanos) + " " + seconds);
            return;
        }
        pairs(client, workload, count, nanos / 10);
        System.out.println("start");
        long began = System.nanoTime();
        var result = pairs(client, workload, count, nanos) + " " + (System.nanoTime() - began) / 1e9;
        client.close();
        System.out.println(result);
    }

    static long pairs(RaftLock client, String workload, int count, long nanos) throws Exception {
        long deadline = System.nanoTime() + nanos;
        var callers = new ArrayList<Callable<Long>>();
        for (int caller = 0; caller < count; caller++) {
            var name = workload.equals("hot") ? "bench-hot" : "bench-" + caller;
            callers.add(() -> {
                long done = 0;
                for (; System.nanoTime() - deadline < 0; done++) client.lock(name).acquire().close();
                return done;
            });
        }
        var threads = Executors.newFixedThreadPool(count);
        long done = 0;
        for (var caller : threads.invokeAll(callers)) done += caller.get();
        threads.shutdown();
        return done;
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
