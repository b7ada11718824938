package raftlock;

import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicLong;

/**
 * A client for unit tests, which needs no server. It grants every request with an increasing
 * fencing token until you {@link #deny} a lock name. Requests, guards, interrupts and events are
 * those of the real client.
 *
 * <p>The stub has no lock table: it also grants a lock that another thread holds, remembers no done
 * marks, and throws {@link UnsupportedOperationException} from methods that inspect, watch or
 * revoke locks. To test those, use {@link RaftLockTestServer}. Leases and maximum hold times run on
 * the real clock, so call {@link #lose} to simulate an expired lease.
 */
public final class RaftLockStub implements LockClient {
    /** All stubs share the counter, because a fenced resource can outlive one test's stub. */
    private static final AtomicLong LAST_TOKEN = new AtomicLong();

    private final RaftLock client;
    private final Set<String> denied = ConcurrentHashMap.newKeySet();
    private final Set<Lease> granted = ConcurrentHashMap.newKeySet();

    /** Creates a stub with default settings. */
    public RaftLockStub() {
        this(RaftLock.builder());
    }

    /**
     * Creates a stub with a builder's event hook and defaults.
     *
     * @param settings the builder, whose endpoints and credentials are ignored
     */
    public RaftLockStub(RaftLock.Builder settings) {
        client = settings.buildWith(this::respond);
    }

    /**
     * Acts as if another client held the lock. A request with a maximum wait fails immediately,
     * with a {@link LockEvent.Failed} event, and any other waits for {@link #grant}.
     *
     * @param name the lock name
     */
    public void deny(String name) {
        denied.add(name);
    }

    /**
     * Undoes {@link #deny}.
     *
     * @param name the lock name
     */
    public void grant(String name) {
        denied.remove(name);
    }

    /**
     * Makes the lock's current holders lose it, with the cause {@link LossCause#EXPIRED}. When this
     * method returns, their guards report the loss and the event hook has seen it. The interrupt
     * and {@link Guard#onLost} follow on another thread.
     *
     * @param name the lock name
     */
    public void lose(String name) {
        leasesOf(name)
                .forEach(
                        lease ->
                                lease.lose(LossCause.EXPIRED, "the test called RaftLockStub.lose"));
        client.events.flush();
    }

    /**
     * {@return whether the lock was acquired, and has neither been released nor expired}
     *
     * @param name the lock name
     */
    public boolean isHeld(String name) {
        return leasesOf(name).stream().anyMatch(Lease::isLive);
    }

    @Override
    public LockRequest lock(String... names) {
        return client.lock(names);
    }

    @Override
    public LockState get(String name) {
        throw unsupported("get");
    }

    @Override
    public boolean holds(String name, long token) {
        throw unsupported("holds");
    }

    @Override
    public List<LockSummary> list(String prefix) {
        throw unsupported("list");
    }

    @Override
    public boolean revoke(String name, long token, String reason) {
        throw unsupported("revoke");
    }

    @Override
    public Watch watch(String name) {
        throw unsupported("watch");
    }

    @Override
    public PrefixWatch watchAll(String prefix) {
        throw unsupported("watchAll");
    }

    /** Like {@link RaftLock#close}, but waits only 1 second for an asynchronous guard. */
    @Override
    public void close() {
        client.close();
    }

    @Override
    public String toString() {
        return "RaftLockStub[denied=" + denied + "]";
    }

    private List<Lease> leasesOf(String name) {
        return granted.stream().filter(lease -> lease.name.equals(name)).toList();
    }

    /**
     * Every call succeeds, except Lock for a denied name. Renewals return the longest lease, which
     * the client caps at its TTL.
     */
    private Json respond(Call call) {
        if (!(call instanceof LockCall lock)) {
            return new Json(
                    Map.of("success", "true", "remainingMs", "" + Durations.TTL_MAX.toMillis()));
        }
        if (denied.contains(lock.lease.name)) {
            return new Json(Map.of("holder", "stub", "message", "denied by RaftLockStub"));
        }
        granted.removeIf(Lease::isOver);
        granted.add(lock.lease);
        return new Json(
                Map.of("success", "true", "fencingToken", "" + LAST_TOKEN.incrementAndGet()));
    }

    private static UnsupportedOperationException unsupported(String method) {
        return new UnsupportedOperationException(
                "RaftLockStub has no lock table; to test " + method + ", use RaftLockTestServer");
    }
}
