package raftlock;

import java.util.List;
import java.util.Map;
import java.util.Optional;

/**
 * The state of a lock.
 *
 * @param holders the holders, ordered by fencing token: up to 1,000, or the newest 16 in a watch
 * @param holderCount the total number of holders
 * @param waiters the number of waiters
 */
public record LockState(List<Holder> holders, int holderCount, int waiters) {
    /**
     * An owner that holds a lock or has marked it done.
     *
     * @param owner the holder's name, as set by {@link RaftLock.Builder#owner}
     * @param token the holder's fencing token
     * @param metadata the metadata that the holder attached
     * @param done whether this owner marked the lock done
     * @param revoked whether this holder's lock was revoked
     */
    public record Holder(
            String owner,
            long token,
            Map<String, String> metadata,
            boolean done,
            boolean revoked) {}

    /** {@return the first holder, or an empty optional if there is none} */
    public Optional<Holder> holder() {
        return holders.stream().findFirst();
    }

    static LockState of(Json lock) {
        var holders =
                lock.get("holders").items().stream()
                        .map(
                                holder ->
                                        new Holder(
                                                holder.text("owner"),
                                                holder.number("fencingToken"),
                                                holder.get("metadata").texts(),
                                                holder.is("done"),
                                                !holder.text("revokedBy").isEmpty()));
        return new LockState(
                holders.toList(),
                (int) lock.number("holderCount"),
                (int) lock.number("queueLength"));
    }
}
