import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.FileOutputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Set;
import java.util.StringJoiner;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import raftlock.Guard;
import raftlock.LockLostException;
import raftlock.LockRequest;
import raftlock.LockState;
import raftlock.RaftLock;
import raftlock.RaftLockException.Kind;
import raftlock.RaftLockException;

/** Lets the suite of all languages (tests/tests/languages) use this client: commands on stdin, events on stdout. */
public final class Driver {
    private static final PrintStream OUT = new PrintStream(System.out, true, UTF_8);
    private static final ExecutorService THREADS = Executors.newCachedThreadPool();
    /** Commands that have just begun. 10,000 lines at once shall not become 10,000 threads. */
    private static final Semaphore STARTING = new Semaphore(64);

    private final RaftLock client;
    private final String[] words;
    /** True at `finish`, false at `fail`. */
    private final CompletableFuture<Boolean> outcome = new CompletableFuture<>();
    private volatile Guard held;
    private Thread waiter;
    private boolean isCancelled;
    private Duration keep = Duration.ofHours(1);
    private Duration period = Duration.ZERO;
    private Duration gap;

    private Driver(RaftLock client, String[] words) {
        this.client = client;
        this.words = words;
    }

    public static void main(String[] arguments) throws Exception {
        var jobs = new HashMap<String, Driver>();
        try (var client = RaftLock.fromEnvironment()) {
            OUT.println("- ready");
            var in = new BufferedReader(new InputStreamReader(System.in, UTF_8));
            for (var line = in.readLine(); line != null; line = in.readLine()) {
                var words = line.split(" ", -1);
                if (words.length > 2) jobs.put(words[0], new Driver(client, words));
                jobs.get(words[0]).start(words[1]);
            }
            for (var job : jobs.values()) job.start("end");
        } catch (RaftLockException error) {
            OUT.println("- " + describe(error));
            System.exit(1);
        } finally {
            THREADS.shutdown();
        }
    }

    private void start(String command) throws InterruptedException {
        STARTING.acquire();
        var running = CompletableFuture.runAsync(() -> {
            try {
                execute(command);
            } catch (InterruptedException ended) {
                if (command.equals("lock")) say("cancelled");
            } catch (RaftLockException error) {
                switch (error.kind()) {
                    case BUSY -> say("busy");
                    case DONE -> say("done");
                    case LOST, MAY_RUN_AGAIN -> say("unsure");
                    case CLOSED -> {
                        if (command.equals("lock")) say("cancelled");
                    }
                    default -> say(describe(error));
                }
            } catch (Exception error) {
                say(outcome.getNow(true) ? "error other " + error : "failed");
            }
        }, THREADS);
        // On a copy: a task whose own future is complete before it begins never runs.
        running.copy().completeOnTimeout(null, 200, TimeUnit.MILLISECONDS).thenRun(STARTING::release);
    }

    private void execute(String command) throws Exception {
        switch (command) {
            case "lock" -> lock();
            case "cancel" -> cancel();
            case "check" -> say(held != null && held.isHeld() ? "valid" : "invalid");
            case "release" -> {
                release();
                say("released");
            }
            case "end" -> {
                cancel();
                release();
            }
            case "finish", "fail" -> outcome.complete(command.equals("finish"));
            case "once" -> say(request(3).once(keep, this::workUntilTold) ? "ran" : "done");
            case "every" -> every();
            case "lead" -> lead();
            case "work" -> work();
            case "get" -> say(client.get(words[2]));
            case "watch" -> {
                try (var watch = client.watch(words[2])) {
                    while (true) say(watch.next());
                }
            }
            default -> throw new IllegalArgumentException(command);
        }
    }

    private void lock() throws InterruptedException {
        synchronized (this) {
            waiter = Thread.currentThread();
            if (isCancelled) waiter.interrupt();
        }
        boolean isUnwanted;
        try {
            held = request(3).withoutInterrupt().acquire();
        } finally {
            synchronized (this) {
                waiter = null;
                isUnwanted = isCancelled;
            }
        }
        if (isUnwanted) {
            release();
            throw new InterruptedException();
        }
        say("held " + held.token());
        held.onRevoked(revocation -> say("revoked " + revocation.by() + " " + revocation.reason()));
        held.onLost(loss -> say("lost"));
    }

    private synchronized void cancel() {
        isCancelled = true;
        if (waiter != null) waiter.interrupt();
    }

    private void release() {
        try {
            if (held != null) held.close();
        } catch (LockLostException lost) {
            // The listener tells of losses.
        }
    }

    private void workUntilTold(Guard guard) throws Exception {
        say("working " + guard.token());
        if (!outcome.get()) throw new IOException("told to fail");
    }

    private void every() throws Exception {
        var request = request(3).onSkip(sinceLastRun -> say("done " + sinceLastRun.toMillis()));
        if (gap == null ? request.every(period, this::workUntilTold) : request.every(period, gap, this::workUntilTold)) say("ran");
    }

    private void lead() throws Exception {
        request(3).lead(guard -> {
            try {
                workUntilTold(guard);
            } catch (InterruptedException told) {
                try {
                    guard.check();
                } catch (LockLostException lost) {
                    say("lost");
                }
            }
        });
        say("ran");
    }

    private void work() throws IOException, InterruptedException {
        try (var file = new FileOutputStream(words[3], true)) {
            while (!outcome.isDone()) {
                try {
                    request(4).run(guard -> {
                        file.write(("in " + guard.token() + "\n").getBytes(UTF_8));
                        try {
                            Thread.sleep(2);
                        } finally {
                            file.write(("out " + guard.token() + "\n").getBytes(UTF_8));
                        }
                    });
                } catch (RaftLockException error) {
                    if (!Set.of(Kind.LOST, Kind.UNAVAILABLE, Kind.BUSY).contains(error.kind())) throw error;
                }
            }
        }
        say("ran");
    }

    private LockRequest request(int firstOption) {
        var request = client.lock(words[2].split(",", -1));
        var metadata = new HashMap<String, String>();
        for (var option : List.of(words).subList(firstOption, words.length)) {
            if (option.isEmpty()) continue;
            var parts = option.split(option.startsWith("meta=") ? "[=:]" : "[=/]", 3);
            switch (parts[0]) {
                case "ttl" -> request = request.ttl(Duration.ofMillis(Long.parseLong(parts[1])));
                case "wait" -> request = request.waitAtMost(Duration.ofMillis(Long.parseLong(parts[1])));
                case "keep" -> keep = Duration.ofMillis(Long.parseLong(parts[1]));
                case "period" -> period = Duration.ofMillis(Long.parseLong(parts[1]));
                case "gap" -> gap = Duration.ofMillis(Long.parseLong(parts[1]));
                case "shared" -> request = request.shared();
                case "permits" -> request = request.permits(Integer.parseInt(parts[1]), Integer.parseInt(parts[2]));
                case "meta" -> metadata.put(parts[1], parts[2]);
                default -> throw new IllegalArgumentException(option);
            }
        }
        return request.metadata(metadata);
    }

    private static String describe(RaftLockException error) {
        return "error " + error.kind().name().toLowerCase(Locale.ROOT) + " " + error.getMessage().replaceAll("\\p{Cntrl}", " ");
    }

    private void say(LockState state) {
        var tokens = new StringJoiner(",").setEmptyValue("-");
        state.holders().forEach(holder -> tokens.add(Long.toString(holder.token())));
        say("state " + state.waiters() + " " + tokens);
    }

    private void say(String event) {
        OUT.println(words[0] + " " + event);
    }
}
