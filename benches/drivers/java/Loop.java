import java.util.ArrayList;
import java.util.List;
import java.util.Scanner;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;

/** Runs the commands of ../README.md through a lock library, with a thread for each caller. */
abstract class Loop {
    /** One caller's lock. Closing the result of `acquire` waits for the release. */
    interface Mutex {
        AutoCloseable acquire() throws Exception;
    }

    /** Creates the client that `mutex` uses. */
    abstract AutoCloseable connect(String endpoint);

    abstract Mutex mutex(String name);

    final void serve() {
        try (var input = new Scanner(System.in)) {
            while (input.hasNext()) {
                System.out.println(run(input.next(), input.nextInt(), (long) (Double.parseDouble(input.next()) * 1e9), input.next()));
            }
        } catch (Exception failure) {
            failure.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
    }

    /** Returns the result line. */
    String run(String workload, int count, long nanos, String endpoint) throws Exception {
        try (var client = connect(endpoint)) {
            var mutexes = new ArrayList<Mutex>();
            for (int caller = 0; caller < count; caller++) mutexes.add(mutex(workload.equals("pairs") ? "bench-" + caller : "bench-hot"));
            if (workload.equals("block")) {
                try (var held = mutexes.get(0).acquire()) {
                    System.out.println("start");
                    TimeUnit.NANOSECONDS.sleep(nanos);
                    return "1 " + nanos / 1e9;
                }
            }
            pairs(mutexes, nanos / 10);
            System.out.println("start");
            long began = System.nanoTime();
            return pairs(mutexes, nanos) + " " + (System.nanoTime() - began) / 1e9;
        }
    }

    private static long pairs(List<Mutex> mutexes, long nanos) throws Exception {
        long deadline = System.nanoTime() + nanos;
        var callers = new ArrayList<Callable<Long>>();
        for (var mutex : mutexes) {
            callers.add(() -> {
                long done = 0;
                for (; System.nanoTime() - deadline < 0; done++) mutex.acquire().close();
                return done;
            });
        }
        var threads = Executors.newFixedThreadPool(mutexes.size());
        long done = 0;
        for (var caller : threads.invokeAll(callers)) done += caller.get();
        threads.shutdown();
        return done;
    }
}
