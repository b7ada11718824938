package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.fails;
import static raftlock.Checks.loses;
import static raftlock.Checks.until;
import static raftlock.Checks.untilInterrupted;
import static raftlock.FakeServer.NO;
import static raftlock.FakeServer.NO_LEADER;
import static raftlock.FakeServer.YES;

import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.logging.LogRecord;
import java.util.logging.Logger;
import java.util.logging.StreamHandler;
import raftlock.RaftLockException.Kind;

/** The event hook and the log. */
final class EventChecks {
    private static final Duration TTL = Duration.ofSeconds(3);
    private static final Logger LOGGER = Logger.getLogger("raftlock");
    private static final List<String> LOG = new CopyOnWriteArrayList<>();

    static {
        LOGGER.addHandler(new StreamHandler() {
            @Override
            public void publish(LogRecord record) {
                LOG.add(record.getLevel() + " " + record.getMessage());
            }
        });
    }

    private EventChecks() {}

    static void eachHoldHasOneEndEvenIfTheHookThrows(FakeServer server) throws Exception {
        var events = new CopyOnWriteArrayList<String>();
        try (var client = RaftLock.builder().endpoints(server.endpoint()).onEvent(event -> {
            events.add(event instanceof LockEvent.Lost lost ? lost.cause().name() : event.getClass().getSimpleName());
            if (events.size() == 1) throw new IllegalStateException("this hook is meant to fail");
        }).build()) {
            client.lock("a").once(TTL, Guard::check);
            loses(LossCause.MAX_HOLD, () -> client.lock("a").maxHold(Duration.ofMillis(1)).run(guard -> untilInterrupted()));
            server.on("Unlock", (request, count) -> NO);
            loses(LossCause.NOT_HOLDER, () -> client.lock("a").run(Guard::check));
            server.on("Lock", (request, count) -> "{'done':true}");
            client.lock("a").once(TTL, Guard::check);
        }
        equal(List.of("Acquired", "Released", "Acquired", "MAX_HOLD", "Acquired", "NOT_HOLDER", "Skipped"), events);
        untilLogged("WARNING the event hook failed on Acquired[names=[a]");
    }

    static void aLossIsLoggedWithTheLastErrorWhileTheHookBlocks(FakeServer server) throws Exception {
        var client = RaftLock.builder().endpoints(server.endpoint()).onEvent(event -> new CompletableFuture<Void>().join()).build();
        // The last attempt is short. If it or a probe times out, or is still pending, that becomes the last error.
        var why = "the lease was not renewed in time (" + server.endpoint() + ": ";
        var lost = fails(Kind.LOST, why, () -> client.lock("rejected").ttl(TTL).run(guard -> {
            server.on("Renew", (request, count) -> "{'code':'unauthenticated','message':'unknown auth token'}");
            untilInterrupted();
        }));
        var lastError = lost.getMessage().contains(why + "no response") ? "no response" : "unknown auth token)";
        if (!lost.getMessage().contains(why + lastError)) throw new AssertionError("unexpected last error: " + lost.getMessage());
        untilLogged("WARNING lock rejected was lost: " + why + lastError);
        for (int sent = 0; sent < SerialQueue.TASKS_MAX + 4; sent++) client.events.routine(new LockEvent.Skipped("a"), false);
        untilLogged("WARNING the event hook is too slow; events dropped so far: 4");
        client.close();
    }

    static void aFailureIsReportedOnceHoweverOftenItIsRetried(FakeServer server) throws Exception {
        var events = new CopyOnWriteArrayList<LockEvent>();
        var failures = new AtomicInteger();
        try (var client = RaftLock.builder().endpoints(server.endpoint()).onEvent(events::add).build()) {
            client.get("a");
            server.on("GetLock", (request, count) -> failures.incrementAndGet() <= 5 ? NO_LEADER : YES);
            client.get("a");
        }
        equal(List.of(new LockEvent.Failover(server.endpoint(), "no leader")), events);
        untilLogged("INFO failing over from " + server.endpoint());
    }

    static void aNestedAcquisitionIsLogged(FakeServer server) throws Exception {
        var request = server.client().lock("nested");
        request.run(outer -> request.run(Guard::check));
        untilLogged("waiting for lock nested, which it already holds");
    }

    private static void untilLogged(String words) {
        until(() -> LOG.stream().anyMatch(line -> line.contains(words)));
    }
}
