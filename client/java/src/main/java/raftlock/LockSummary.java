package raftlock;

import java.time.Duration;

/**
 * One lock in a {@linkplain LockClient#list listing}. If the lock has several holders, it describes
 * the one whose lease expires last.
 *
 * @param name the lock name
 * @param owner the holder's name, or an empty string if the lock has only waiters
 * @param token the holder's fencing token, or 0 if the lock has only waiters
 * @param remaining the rest of the holder's lease, or of the retention period if the lock is marked
 *     done
 * @param holderCount the number of holders
 * @param waiters the number of waiters
 * @param done whether the lock is marked done
 * @param revoked whether the holder's lock was revoked
 */
public record LockSummary(
        String name,
        String owner,
        long token,
        Duration remaining,
        int holderCount,
        int waiters,
        boolean done,
        boolean revoked) {
    static LockSummary of(Json lock) {
        return new LockSummary(
                lock.text("resourceId"),
                lock.text("owner"),
                lock.number("fencingToken"),
                Duration.ofMillis(lock.number("remainingMs")),
                (int) lock.number("holderCount"),
                (int) lock.number("queueLength"),
                lock.is("done"),
                lock.is("revoked"));
    }
}
