package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.fails;
import static raftlock.Checks.loses;
import static raftlock.Checks.spawn;
import static raftlock.Checks.throwsA;

import raftlock.RaftLockException.Kind;

import java.io.IOException;
import java.nio.file.Files;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicInteger;

/** The stub and the server that applications use in their own tests. */
final class TestSupportChecks {
    private static final Duration HOUR = Duration.ofHours(1);

    private TestSupportChecks() {}

    static void theStubDeniesAndGrants(FakeServer unused) throws Exception {
        var stub = new RaftLockStub();
        stub.deny("a");
        fails(Kind.BUSY, "denied", stub.lock("a").waitAtMost(HOUR)::acquire);
        var standby = spawn(() -> stub.lock("a").lead(guard -> equal(true, stub.isHeld("a"))));
        stub.grant("a");
        standby.get();
        equal(false, stub.isHeld("a"));
        equal(true, stub.lock("a").every(HOUR, guard -> guard.extend(HOUR)));
    }

    static void fencingTokensIncreaseAcrossStubs(FakeServer unused) throws Exception {
        try (var first = new RaftLockStub().lock("a").acquire();
                var second = new RaftLockStub().lock("a").acquire()) {
            equal(true, first.token() < second.token());
        }
    }

    static void theStubClosesPromptlyWithALockHeld(FakeServer unused) throws Exception {
        var stub = new RaftLockStub();
        stub.lock("a").acquire();
        stub.lock("b").acquireAsync().get();

        long began = Background.now();
        stub.close();
        equal(true, Background.now() - began < Call.CALL_TIMEOUT);
    }

    static void theHookHasSeenALossWhenTheStubReturns(FakeServer unused) throws Exception {
        var losses = new AtomicInteger();
        var stub =
                new RaftLockStub(
                        RaftLock.builder()
                                .onEvent(
                                        event ->
                                                losses.addAndGet(
                                                        event instanceof LockEvent.Lost ? 1 : 0)));
        loses(
                LossCause.EXPIRED,
                () ->
                        stub.lock("a", "b")
                                .run(
                                        guard -> {
                                            stub.lose("b");
                                            equal(1, losses.get());
                                            equal(false, guard.isHeld() || stub.isHeld("b"));
                                        }));
        equal(false, Thread.interrupted());
    }

    static void theTestServerIsRealAndStops(FakeServer unused) throws Exception {
        RaftLockTestServer stopped;
        try (var server = RaftLockTestServer.start();
                var client = Checks.patient(RaftLock.builder().endpoints(server.endpoint()))) {
            stopped = server;
            client.lock("a").run(guard -> equal(Optional.empty(), client.lock("a").tryAcquire()));
        }
        equal(false, stopped.process.isAlive() || Files.exists(stopped.directory));
        for (var program : new String[] {"./missing", "false"}) {
            var settings = new RaftLockTestServer.Settings();
            settings.program = program;
            throwsA(IOException.class, () -> RaftLockTestServer.start(settings));
        }
    }
}
