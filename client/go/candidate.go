package raftlock

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"
)

const (
	// candidatePause is the average pause between attempts. Capacity returns when other clients
	// release locks or an operator acts, so faster retries gain little.
	candidatePause = time.Second
	// reportInterval is how often the error is logged again, so that it appears in the recent
	// logs of a waiting service.
	reportInterval = time.Minute
)

// candidate is one call of Lead, which keeps trying while the cluster is unreachable or has no
// capacity for its request.
type candidate struct {
	events     *reporter
	quietUntil time.Duration
}

// pause logs the error and waits before the next attempt, for at most limit.
func (c *candidate) pause(ctx context.Context, name string, err error, limit time.Duration) {
	if now() >= c.quietUntil {
		c.quietUntil = now() + reportInterval
		c.events.logger().WarnContext(
			ctx, "raftlock: cannot join the election; retrying", "lock", name, "error", err,
		)
	}
	sleep(ctx, min(candidatePause/2+rand.N(candidatePause), limit))
}

// retriesAfter reports whether an acquisition that has failed with err is repeated. It is false if
// the call is not Lead.
func (c *candidate) retriesAfter(ctx context.Context, err error) bool {
	if c == nil || ctx.Err() != nil { // the cause of a cancellation can be any error
		return false
	}
	return isOutOfCapacity(err) || errors.Is(err, ErrUnavailable)
}

// isOutOfCapacity reports whether a quota, the lock table, a queue or the leader's disk is full.
func isOutOfCapacity(err error) bool {
	reason := refusal(err).Reason
	return reason == "LIMIT_REACHED" || reason == "QUEUE_FULL" || reason == "DISK_LOW"
}
