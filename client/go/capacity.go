package raftlock

import (
	"context"
	"math/rand/v2"
	"time"
)

const (
	// capacityPause is the average pause between attempts. Capacity returns when other clients
	// release locks or an operator acts, so faster retries gain little.
	capacityPause = time.Second
	// reportInterval is how often the rejection is logged again, so that it appears in the recent
	// logs of a waiting service.
	reportInterval = time.Minute
)

// candidate is one call of Lead, which keeps trying while the cluster has no capacity for its
// request.
type candidate struct {
	events     *reporter
	quietUntil time.Duration
}

// pause logs the rejection and waits before the next attempt, for at most limit.
func (c *candidate) pause(ctx context.Context, name string, rejection error, limit time.Duration) {
	if now() >= c.quietUntil {
		c.quietUntil = now() + reportInterval
		c.events.logger().WarnContext(
			ctx, "raftlock: cannot join the election; retrying", "lock", name, "error", rejection,
		)
	}
	sleep(ctx, min(capacityPause/2+rand.N(capacityPause), limit))
}

// isOutOfCapacity reports whether a quota, the lock table, a queue or the leader's disk is full.
func isOutOfCapacity(err error) bool {
	reason := refusal(err).Reason
	return reason == "LIMIT_REACHED" || reason == "QUEUE_FULL" || reason == "DISK_LOW"
}
