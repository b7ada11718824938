package raftlock;

import static raftlock.Checks.equal;
import static raftlock.Checks.fails;
import static raftlock.Checks.loses;
import static raftlock.Checks.spawn;
import static raftlock.Checks.until;

import raftlock.RaftLockException.Kind;

import java.time.Duration;
import java.util.List;

/** A request for a lock that the client already holds. The fake server grants all of them. */
final class NestingChecks {
    private NestingChecks() {}

    static void aNestedAcquireFailsAtOnce(FakeServer server) throws Exception {
        var client = server.defaultClient();
        var request = client.lock("a");
        request.run(
                outer -> {
                    fails(Kind.INVALID, "asLock()", request::acquire);
                    fails(Kind.INVALID, "withoutInterrupt()", request.shared()::acquire);
                    fails(Kind.INVALID, "lock a", client.lock("b", "a")::acquire);
                    fails(Kind.INVALID, "lock a", request.asLock()::lock);
                });
        equal(1, server.seen("Lock", "requestId").size());
        request.run(Guard::check);
    }

    static void aWaitThatCanEndIsNotNesting(FakeServer server) throws Exception {
        var client = server.defaultClient();
        var request = client.lock("a");
        request.run(outer -> request.waitAtMost(Duration.ofHours(1)).run(Guard::check));
        request.run(outer -> request.tryAcquire().orElseThrow().close());
        request.run(outer -> spawn(() -> request.run(Guard::check)).get());
        request.run(outer -> request.acquireAsync().get().close());
        request.run(outer -> server.defaultClient().lock("a").run(Guard::check));
        request.withoutAutoRenew().run(outer -> request.run(Guard::check));
    }

    static void sharedLocksAndPermitsNest(FakeServer server) throws Exception {
        var request = server.defaultClient().lock("a");
        for (var nesting : List.of(request.shared(), request.permits(1, 2))) {
            nesting.run(outer -> nesting.run(Guard::check));
        }
    }

    static void aGuardThatWasHandedOverOrLostIsNotNesting(FakeServer server) throws Exception {
        var request = server.defaultClient().lock("a");
        var handedOver = request.withoutInterrupt().acquire();
        request.run(Guard::check);
        spawn(handedOver::close).get();

        var lost = request.maxHold(Duration.ofMillis(1)).acquire();
        until(Thread::interrupted);
        request.run(Guard::check);
        loses(LossCause.MAX_HOLD, lost::close);
    }
}
