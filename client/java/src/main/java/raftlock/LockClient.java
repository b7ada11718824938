package raftlock;

import java.util.List;

/**
 * What an application needs from a client. {@link RaftLock} implements it for a cluster, and {@link
 * RaftLockStub} for unit tests.
 */
public interface LockClient extends AutoCloseable {
    /**
     * {@return a request for the named locks} Nothing is acquired until you call a method such as
     * {@link LockRequest#acquire()}.
     *
     * @param names 1 to 64 lock names, to acquire all or nothing
     */
    LockRequest lock(String... names);

    /**
     * {@return the current state of a lock}
     *
     * @param name the lock name
     * @throws InterruptedException if the thread is interrupted
     */
    LockState get(String name) throws InterruptedException;

    /**
     * {@return whether a lock is held with this fencing token} The result can be stale when it
     * arrives, so it does not replace fencing.
     *
     * @param name the lock name
     * @param token the fencing token
     * @throws InterruptedException if the thread is interrupted
     */
    boolean holds(String name, long token) throws InterruptedException;

    /**
     * {@return the locks that have holders, waiters or a done mark, ordered by name} Each page of
     * 1,000 locks is a separate read.
     *
     * @param prefix the start of the lock names, or an empty string for all locks
     * @throws InterruptedException if the thread is interrupted
     */
    List<LockSummary> list(String prefix) throws InterruptedException;

    /**
     * Revokes any client's lock. The holder can no longer renew, and the lock becomes free when it
     * is released or its lease expires.
     *
     * @param name the lock name
     * @param token the holder's fencing token, so that a delayed request cannot affect the next
     *     holder
     * @param reason an explanation for the holder, up to 256 bytes
     * @return false if no holder has this fencing token
     * @throws InterruptedException if the thread is interrupted, in which case the lock may still
     *     be revoked
     */
    boolean revoke(String name, long token, String reason) throws InterruptedException;

    /**
     * {@return a watch that reports changes to a lock} Use it in a try-with-resources statement.
     *
     * @param name the lock name
     */
    Watch watch(String name);

    /**
     * {@return a watch that reports changes to all locks under a prefix} Use it in a
     * try-with-resources statement.
     *
     * @param prefix the start of the lock names, or an empty string for all locks
     */
    PrefixWatch watchAll(String prefix);

    /** Closes the client, as described for {@link RaftLock#close()}. */
    @Override
    void close();
}
