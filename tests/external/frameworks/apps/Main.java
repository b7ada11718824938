import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;

import raftlock.RaftLock;
import raftlock.RaftLockException;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.InetSocketAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.*;

/**
 * The Java application. projects.py inserts the README's snippets, and deployment.py describes
 * steps.
 */
public class Main {
    static final RaftLock client = RaftLock.fromEnvironment();

    public static void main(String[] arguments) throws Exception {
        switch (arguments[0]) {
            case "first" -> first();
            case "serve" -> serve(Integer.parseInt(arguments[1]));
            case "timer" -> timer();
            case "once" -> onEachTrigger(Main::once);
            case "every" -> onEachTrigger(Main::every);
            case "lead" -> lead();
            case "lead-in-loop" -> leadInLoop();
            case "overrun" -> overrun();
            case "futures" -> futures();
            default -> throw new IllegalArgumentException(arguments[0]);
        }
    }

    static void first() throws InterruptedException {
        // README: var client = RaftLock.create("127.0.0.1:50051");
    }

    static void serve(int port) throws IOException {
        var handlers = Executors.newCachedThreadPool();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> drain(handlers)));

        var server = HttpServer.create(new InetSocketAddress("127.0.0.1", port), 0);
        server.createContext("/documents/42/save", Main::onSave);
        server.setExecutor(handlers);
        server.start();
    }

    /** As the README advises, the client is closed only after the work has drained. */
    static void drain(ExecutorService handlers) {
        handlers.shutdown();
        System.out.println("draining");
        try {
            handlers.awaitTermination(1, TimeUnit.HOURS);
        } catch (InterruptedException error) {
            throw new IllegalStateException(error);
        }
        client.close();
    }

    static void onSave(HttpExchange exchange) throws IOException {
        try (exchange) {
            exchange.sendResponseHeaders(saveDocument(), -1);
        } catch (InterruptedException error) {
            throw new IllegalStateException(error);
        }
    }

    static int saveDocument() throws InterruptedException {
        // README: int status = 200;
        return status;
    }

    static void timer() throws Exception {
        Executors.newSingleThreadScheduledExecutor()
                .scheduleAtFixedRate(Main::trigger, 0, 200, TimeUnit.MILLISECONDS)
                .get();
    }

    static void trigger() {
        var period = Duration.ofMillis(Long.parseLong(System.getenv("PERIOD_MS")));
        long triggered = System.currentTimeMillis();
        try {
            client.lock("report").every(period, guard -> report(triggered));
        } catch (InterruptedException error) {
            throw new IllegalStateException(error);
        }
    }

    static void report(long triggered) throws InterruptedException {
        System.out.println("triggered " + triggered + ", started " + System.currentTimeMillis());
        step("report");
    }

    interface Job {
        void run() throws InterruptedException;
    }

    /** As with `scheduleAtFixedRate`, an exception ends the schedule. */
    static void onEachTrigger(Job job) throws InterruptedException, IOException {
        while (true) {
            System.out.println("waits for a trigger");
            while (!Files.deleteIfExists(Path.of("trigger"))) {
                Thread.sleep(20);
            }

            job.run();
        }
    }

    static void once() throws InterruptedException {
        // README: boolean ranHere =
    }

    static void every() throws InterruptedException {
        // README: try { client.lock("report")
    }

    static void leadInLoop() throws InterruptedException {
        // README: client.lock("scheduler").ttl(
    }

    static void lead() {
        // README: Runtime.getRuntime().addShutdownHook(
    }

    /** Retries once, immediately and on the same pool thread. */
    static void overrun() throws Exception {
        var executor = Executors.newSingleThreadExecutor();
        if (!executor.submit(Main::tryJob).get()) {
            executor.submit(Main::tryJob).get();
        }
        executor.shutdown();
        client.close();
    }

    static boolean tryJob() {
        try {
            // README: var timer = new CompletableFuture<Void>();
            return true;
        } catch (InterruptedException | RaftLockException error) {
            boolean isInterrupted = Thread.currentThread().isInterrupted();
            System.out.println(
                    "failed with "
                            + error.getClass().getName()
                            + ", interrupted: "
                            + isInterrupted);
            return false;
        }
    }

    static void futures() throws InterruptedException {
        new Futures().start();
        Thread.sleep(Long.MAX_VALUE);
    }

    /** A stage cannot throw checked exceptions, so these snippets need their own job. */
    static class Futures {
        void start() {
            // README: client.lock("jobs").acquireAsync()
            // README: CompletableFuture.supplyAsync(
        }

        String load(int document) {
            return "jobs";
        }

        void runNextJob(long token) {
            record("runs the job");
        }
    }

    static void save(int document, long token) throws InterruptedException {
        step("save");
    }

    static void sendReport() throws InterruptedException {
        step("report");
    }

    static void runNextJob(long token) throws InterruptedException {
        System.out.println("works with token " + token);
        step("job");
    }

    static void step(String name) throws InterruptedException {
        record("starts " + name);
        while (!Files.exists(Path.of("finish-" + name))) {
            Thread.sleep(20);
        }
        record("ends " + name);
    }

    static void record(String event) {
        var line = System.getenv("HOST") + " " + event + "\n";
        try {
            Files.writeString(Path.of("events"), line, StandardOpenOption.APPEND);
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }
}
