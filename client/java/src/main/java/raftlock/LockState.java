package raftlock;

import java.util.List;
import java.util.Map;
import java.util.Optional;

/**
 * Who holds a lock.
 *
 * @param holders by token; at most 1,000, and in a watch the newest 16
 * @param holderCount how many hold it
 * @param waiters how many wait for it
 */
public record LockState(List<Holder> holders, int holderCount, int waiters) {
    /**
     * One holder of a lock.
     *
     * @param owner the name of its client
     * @param token its fencing token
     * @param metadata what it tells others
     * @param done its work is finished, and the lock stays closed
     * @param revoked somebody has revoked its hold
     */
    public record Holder(String owner, long token, Map<String, String> metadata, boolean done, boolean revoked) {}

    /** {@return the first holder, if there is any} */
    public Optional<Holder> holder() {
        return holders.stream().findFirst();
    }

    static LockState of(Json lock) {
        var holders = lock.get("holders").items().stream().map(holder -> new Holder(holder.text("owner"), holder.number("fencingToken"),
            holder.get("metadata").texts(), holder.is("done"), !holder.text("revokedBy").isEmpty()));
        return new LockState(holders.toList(), (int) lock.number("holderCount"), (int) lock.number("queueLength"));
    }
}
