package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.fails;
import static raftlock.Checks.throwsA;
import static raftlock.Checks.until;
import static raftlock.FakeServer.NO;
import static raftlock.FakeServer.NO_LEADER;
import static raftlock.FakeServer.YES;

import raftlock.RaftLockException.Kind;

import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.ExecutionException;

/** The Failed event: which calls produce it, and with which kind. */
final class FailureChecks {
    private static final Duration HOUR = Duration.ofHours(1);
    private static final String DENIED = "{'code':'permission_denied'}";
    private static final String DONE = "{'done':true}";
    private static final String FULL =
            "{'code':'resource_exhausted','details':[{'debug':{'reason':'QUEUE_FULL'}}]}";

    private interface Calls {
        void make(RaftLock client) throws Exception;
    }

    private FailureChecks() {}

    static void eachFailedCallHasOneEventWithItsKind(FakeServer server) throws Exception {
        var responses =
                Map.ofEntries(
                        Map.entry("busy", NO),
                        Map.entry("done", DONE),
                        Map.entry("permission_denied", DENIED),
                        Map.entry("limit_reached", FULL),
                        Map.entry("invalid_argument", "{'code':'invalid_argument'}"),
                        Map.entry("other", "{'code':'failed_precondition'}"));
        for (var kind : responses.keySet()) {
            int first = server.calls("Lock").size() + 1;
            server.on("Lock", (request, count) -> count == first ? NO_LEADER : responses.get(kind));
            Calls calls =
                    client -> {
                        var request = client.lock("b", "a").waitAtMost(Duration.ZERO);
                        throwsA(RaftLockException.class, request::acquire);
                    };
            equal(List.of(kind + "[b, a]"), story(server, calls));
        }
    }

    static void anOutageIsOneFailure(FakeServer server) throws Exception {
        server.on("Lock", (request, count) -> NO_LEADER);
        var events = new CopyOnWriteArrayList<LockEvent>();
        var builder = RaftLock.builder().endpoints(server.endpoint()).onEvent(events::add);
        try (var client = builder.connectTimeout(Duration.ofMillis(200)).build()) {
            fails(Kind.UNAVAILABLE, "", client.lock("a")::tryAcquire);
        }
        equal(List.of("unavailable[a]"), describe(events));
    }

    static void aTimeoutReportsItsWait(FakeServer server) throws Exception {
        server.on("Lock", (request, count) -> NO);
        var events = new CopyOnWriteArrayList<LockEvent>();
        var builder = RaftLock.builder().endpoints(server.endpoint()).onEvent(events::add);
        try (var client = Checks.patient(builder)) {
            var request = client.lock("a").waitAtMost(Duration.ofMillis(50));
            throwsA(ExecutionException.class, request.acquireAsync()::get);
        }
        equal(List.of("timeout[a]"), describe(events));
        equal(true, ((LockEvent.Failed) events.get(0)).waitTime().toMillis() >= 50);
    }

    static void argumentsThatTheClientRejectsAreFailures(FakeServer server) throws Exception {
        Calls calls =
                client -> {
                    var request = client.lock("a");
                    var oversized = request.metadata(Map.of("key", "x".repeat(5_000)));
                    fails(Kind.INVALID, "", oversized::acquire);
                    fails(Kind.INVALID, "", () -> request.once(Duration.ZERO, Guard::check));
                    fails(Kind.INVALID, "", () -> request.shared().once(HOUR, Guard::check));
                    fails(Kind.INVALID, "", () -> request.every(Duration.ZERO, Guard::check));
                    fails(Kind.INVALID, "", () -> request.every(HOUR, HOUR, Guard::check));
                    fails(Kind.INVALID, "", () -> request.shared().every(HOUR, Guard::check));
                };
        equal(Collections.nCopies(6, "invalid_argument[a]"), story(server, calls));
    }

    static void aSkipAndFailedWorkAreNoFailures(FakeServer server) throws Exception {
        server.on("Lock", (request, count) -> List.of(DONE, YES, NO).get(count - 1));
        Calls calls =
                client -> {
                    var request = client.lock("a").waitAtMost(Duration.ZERO);
                    LockRequest.Work<RuntimeException> failing =
                            guard -> {
                                throw new NotAcquiredException("from the work", "");
                            };
                    request.once(HOUR, Guard::check);
                    fails(Kind.BUSY, "from the work", () -> request.run(failing));
                    fails(Kind.BUSY, "", () -> request.once(HOUR, Guard::check));
                };
        equal(List.of("Skipped", "Acquired", "Released", "busy[a]"), story(server, calls));
    }

    static void aCanceledWaitIsNoFailure(FakeServer server) throws Exception {
        server.on("Lock", (request, count) -> FakeServer.never());
        Calls calls =
                client -> {
                    var canceled = client.lock("a").acquireAsync();
                    var closed =
                            Checks.spawn(() -> fails(Kind.CLOSED, "", client.lock("b")::acquire));
                    until(() -> server.seen("Lock", "resourceId").size() == 2);

                    canceled.cancel(true);
                    until(() -> server.seen("Unlock", "resourceId").contains("a"));
                    client.close();
                    closed.get();
                };
        equal(List.of(), story(server, calls));
    }

    static void leadReportsOnlyTheErrorThatItThrows(FakeServer server) throws Exception {
        server.on("Lock", (request, count) -> count == 1 ? FULL : DENIED);
        Calls calls = client -> fails(Kind.DENIED, "", () -> client.lock("a").lead(Guard::check));
        equal(List.of("permission_denied[a]"), story(server, calls));
    }

    static void theStubReportsItsDenials(FakeServer unused) throws Exception {
        var events = new CopyOnWriteArrayList<LockEvent>();
        try (var stub = new RaftLockStub(RaftLock.builder().onEvent(events::add))) {
            stub.deny("a");
            stub.lock("a").tryAcquire();
            stub.lock("a").asLock().tryLock();
            stub.lock("a").waitAtMost(HOUR).tryAcquire();
        }
        equal(List.of("busy[a]", "busy[a]", "timeout[a]"), describe(events));
    }

    /** Makes the calls with a new client, and describes its events. */
    private static List<String> story(FakeServer server, Calls calls) throws Exception {
        var events = new CopyOnWriteArrayList<LockEvent>();
        var builder = RaftLock.builder().endpoints(server.endpoint()).onEvent(events::add);
        try (var client = Checks.patient(builder)) {
            calls.make(client);
        }
        return describe(events);
    }

    private static List<String> describe(List<LockEvent> events) {
        return events.stream()
                .filter(event -> !(event instanceof LockEvent.Failover))
                .map(
                        event ->
                                event instanceof LockEvent.Failed failed
                                        ? failed.failure().label() + failed.names()
                                        : event.getClass().getSimpleName())
                .toList();
    }
}
