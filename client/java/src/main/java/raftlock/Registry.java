package raftlock;

import java.util.List;
import java.util.concurrent.ConcurrentMap;
import java.util.concurrent.ConcurrentSkipListMap;
import java.util.concurrent.atomic.AtomicLong;

/**
 * A set that callers and the client's threads both change. Unlike ConcurrentHashMap, it takes no
 * monitor: see Background.offload.
 */
final class Registry<T> {
    private final ConcurrentMap<Long, T> members = new ConcurrentSkipListMap<>();
    private final AtomicLong keys = new AtomicLong();

    /** Returns the member's key, which is positive. */
    long add(T member) {
        long key = keys.incrementAndGet();
        members.put(key, member);
        return key;
    }

    /** Returns the removed member, or null if it was already removed. */
    T remove(long key) {
        return members.remove(key);
    }

    List<Long> keys() {
        return List.copyOf(members.keySet());
    }

    List<T> members() {
        return List.copyOf(members.values());
    }
}
