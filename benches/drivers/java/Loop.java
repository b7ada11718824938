import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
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

    /** A client, and a mutex for each caller. */
    private record Callers(AutoCloseable client, List<Mutex> mutexes) {}

    /** The clients of the workload `kept`, by count and endpoints. */
    private final Map<String, Callers> kept = new HashMap<>();

    /** Creates the client that later calls of `mutex` use. */
    abstract AutoCloseable connect(String endpoints) throws Exception;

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
    String run(String workload, int count, long nanos, String endpoints) throws Exception {
        if (workload.equals("kept")) {
            var key = count + " " + endpoints;
            if (!kept.containsKey(key)) kept.put(key, callers("pairs", count, endpoints));
            return measure("pairs", kept.get(key).mutexes(), nanos);
        }
        if (workload.equals("close")) {
            for (var callers : kept.values()) callers.client().close();
            kept.clear();
            return "0 0";
        }
        var callers = callers(workload, count, endpoints);
        try (var client = callers.client()) {
            return measure(workload, callers.mutexes(), nanos);
        }
    }

    private Callers callers(String workload, int count, String endpoints) throws Exception {
        var client = connect(endpoints);
        var mutexes = new ArrayList<Mutex>();
        for (int caller = 0; caller < count; caller++) mutexes.add(mutex(workload.equals("pairs") ? "bench-" + caller : "bench-hot"));
        return new Callers(client, mutexes);
    }

    private static String measure(String workload, List<Mutex> mutexes, long nanos) throws Exception {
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
