package raftlock;

/**
 * The settings of a lease. The client implements the lock delay: it asks the servers for `ttl` plus
 * `delay`, but relies only on `ttl`.
 */
record LeaseTerms(long ttl, long delay, boolean renews) {
    LeaseTerms {
        if (ttl + delay > Durations.TTL_MAX.toMillis()) {
            throw RaftLockException.invalid(
                    "TTL plus lock delay must be at most 24h, got "
                            + Durations.format(ttl + delay));
        }
    }

    long onServer() {
        return ttl + delay;
    }

    LeaseTerms withTtl(long newTtl) {
        return new LeaseTerms(newTtl, delay, renews);
    }
}
