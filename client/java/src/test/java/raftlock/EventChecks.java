package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.fails;
import static raftlock.Checks.loses;
import static raftlock.Checks.until;
import static raftlock.Checks.untilInterrupted;
import static raftlock.FakeServer.NO;
import static raftlock.FakeServer.NO_LEADER;
import static raftlock.FakeServer.YES;

import raftlock.RaftLockException.Kind;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.logging.LogRecord;
import java.util.logging.Logger;
import java.util.logging.StreamHandler;

/** The event hook and the log. */
final class EventChecks {
    private static final Duration TTL = Checks.SHORT_TTL;
    private static final Logger LOGGER = Logger.getLogger("raftlock");
    private static final List<String> LOG = new CopyOnWriteArrayList<>();

    static {
        LOGGER.addHandler(
                new StreamHandler() {
                    @Override
                    public void publish(LogRecord record) {
                        LOG.add(record.getLevel() + " " + record.getMessage());
                    }
                });
    }

    private EventChecks() {}

    static void eachHoldHasOneEndEvenIfTheHookThrows(FakeServer server) throws Exception {
        var events = new CopyOnWriteArrayList<String>();
        try (var client =
                Checks.patient(
                        RaftLock.builder()
                                .endpoints(server.endpoint())
                                .onEvent(
                                        event -> {
                                            events.add(
                                                    event instanceof LockEvent.Lost lost
                                                            ? lost.cause().name()
                                                            : event.getClass().getSimpleName());
                                            if (events.size() == 1) {
                                                throw new IllegalStateException(
                                                        "this hook is meant to fail");
                                            }
                                        }))) {
            client.lock("a").once(TTL, Guard::check);
            loses(
                    LossCause.MAX_HOLD,
                    () ->
                            client.lock("a")
                                    .maxHold(Duration.ofMillis(1))
                                    .run(guard -> untilInterrupted()));
            server.on("Unlock", (request, count) -> NO);
            loses(LossCause.NOT_HOLDER, () -> client.lock("a").run(Guard::check));
            server.on("Lock", (request, count) -> "{'done':true}");
            client.lock("a").once(TTL, Guard::check);
        }
        equal(
                List.of(
                        "Acquired",
                        "Released",
                        "Acquired",
                        "MAX_HOLD",
                        "Acquired",
                        "NOT_HOLDER",
                        "Skipped"),
                events);
        untilLogged("WARNING the event hook failed on Acquired[names=[a]");
    }

    static void aLossIsLoggedWithTheLastErrorWhileTheHookBlocks(FakeServer server)
            throws Exception {
        var client =
                Checks.patient(
                        RaftLock.builder()
                                .endpoints(server.endpoint())
                                .onEvent(event -> new CompletableFuture<>().join()));
        var why =
                "the lease was not renewed in time (" + server.endpoint() + ": unknown auth token)";
        fails(
                Kind.LOST,
                why,
                () ->
                        client.lock("rejected")
                                .ttl(TTL)
                                .run(
                                        guard -> {
                                            server.on(
                                                    "Renew",
                                                    (request, count) ->
                                                            "{'code':'unauthenticated','message':'unknown auth token'}");
                                            untilInterrupted();
                                        }));
        untilLogged("WARNING lock rejected was lost: " + why);
        for (int sent = 0; sent < SerialQueue.TASKS_MAX + 4; sent++) {
            client.events.routine(new LockEvent.Skipped("a"), false);
        }
        untilLogged("WARNING the event hook is too slow; events dropped so far: 4");
        client.close();
    }

    static void aFailureIsReportedOnceHoweverOftenItIsRetried(FakeServer server) throws Exception {
        var events = new CopyOnWriteArrayList<LockEvent>();
        var failures = new AtomicInteger();
        try (var client =
                Checks.patient(
                        RaftLock.builder().endpoints(server.endpoint()).onEvent(events::add))) {
            client.get("a");
            server.on(
                    "GetLock",
                    (request, count) -> failures.incrementAndGet() <= 5 ? NO_LEADER : YES);
            client.get("a");
        }
        equal(List.of(new LockEvent.Failover(server.endpoint(), "no leader")), events);
        untilLogged("INFO failing over from " + server.endpoint());
    }

    static void aSkipAfterHalfAPeriodIsAWarning(FakeServer server) throws Exception {
        server.on(
                "Lock",
                (request, count) ->
                        "{'done':true,'holder':'ann','lastRunMs':'"
                                + (count == 1 ? 1_800_000 : 1_860_000)
                                + "'}");
        var client = server.client();
        client.lock("punctual").every(Duration.ofHours(1), Guard::check);
        client.lock("punctual").once(Duration.ofHours(1), Guard::check);
        client.lock("late").every(Duration.ofHours(1), Guard::check);
        untilLogged("WARNING skipped late, although its last run, by ann, started 31m ago");
        equal(false, LOG.stream().anyMatch(line -> line.contains("skipped punctual")));
    }

    static void theWarningTellsACoalescedRunFromOneWithinTheDefaultGap(FakeServer server)
            throws Exception {
        // The cluster truncates the default gap of a 13 s period to 10,833 ms.
        var period = Duration.ofSeconds(13);
        var lastRunMs = Map.of("early", 10_832, "due", 10_833, "overdue", 60_000, "gap", 8_000);
        server.on(
                "Lock",
                (request, count) ->
                        "{'done':true,'holder':'ann','lastRunMs':'%s'}"
                                .formatted(lastRunMs.get(request.text("resourceId"))));

        var client = server.client();
        client.lock("early").every(period, Guard::check);
        client.lock("due").every(period, Guard::check);
        client.lock("overdue").every(period, Guard::check);
        client.lock("gap").every(period, Duration.ofSeconds(8), Guard::check);

        untilLogged("WARNING skipped early, although its last run");
        var coalesced = "WARNING job skipped: runs that queue up behind a slow one are coalesced";
        for (var name : List.of("due", "overdue", "gap")) {
            untilLogged(coalesced + "; the last run of " + name + ", by ann");
            equal(false, wasLogged("skipped " + name + ", although"));
        }
    }

    static boolean wasLogged(String words) {
        return LOG.stream().anyMatch(line -> line.contains(words));
    }

    private static void untilLogged(String words) {
        until(() -> wasLogged(words));
    }
}
