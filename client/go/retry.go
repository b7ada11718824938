package raftlock

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"sync/atomic"
	"time"
)

const (
	attemptTimeout = 2 * time.Second        // the timeout for an attempt that does not wait, before another server is tried
	callTimeout    = 5 * time.Second        // the timeout for a call that does not wait; longer than an election
	pauseMin       = 25 * time.Millisecond  // the initial backoff after all servers have failed
	pauseMax       = 500 * time.Millisecond // the maximum backoff, so that the end of an outage is noticed soon
	pauseLimited   = 200 * time.Millisecond // the backoff after a rate limit error that has no retry delay
	retryDelayMax  = time.Minute            // caps a server's retry delay, so that a bad value cannot stall a call
)

var (
	errSilent      = errors.New("timed out waiting for a response")
	errCallTimeout = errors.New("call timed out")
)

var processStart = time.Now()

// awake reads Go's monotonic clock, which needs no system call but stops while the machine is suspended. Use it for backoff,
// never for leases. Its values are not comparable with those of now().
func awake() time.Duration { return time.Since(processStart) + 1 } // never 0, which means "not set"

// hasPassed reports whether a time on the now() clock has passed. The time is usually 0, which needs no system call.
func hasPassed(at *atomic.Int64) bool { return at.Load() == 0 || int64(now()) >= at.Load() }

// withCallTimeout returns a context with a timeout that retry reports as ErrUnavailable.
func withCallTimeout(ctx context.Context, limit time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(ctx, limit, errCallTimeout)
}

// retry tries one server after another, until an attempt succeeds or fails permanently, or until ctx is done.
func (c *cluster) retry(ctx context.Context, over lane, longestPause time.Duration, attempt func(*connection) error) error {
	var began time.Duration
	var last error
	for failures, skip := 1, 0; ctx.Err() == nil; failures++ {
		tried, count := awake(), c.count()
		began = cmp.Or(began, tried)
		var pause time.Duration
		conn, err := c.connect(ctx, over, skip)
		if err == nil {
			err = attempt(conn)
			conn.endUse()
			if err == nil || !isRetryable(err) {
				return err
			} else if ctx.Err() != nil {
				break
			}
			last = err
			refused := refusal(err)
			pause = refused.retryDelay
			switch refused.Reason {
			case "RATE_LIMITED":
				pause = cmp.Or(pause, pauseLimited)
				c.throttled(conn.server, err)
			case "QUEUE_BUSY", "TOO_MANY_WATCHES", "CHANGES_MISSED", "SLOW_CONSUMER": // only this call moves to another server
				skip++
			default:
				if !errors.Is(err, errSilent) { // after a timeout, a probe decides whether the server is dead or just slow
					c.reconnect(conn)
				}
				c.failOver(conn.server, err)
				if skip > 0 {
					skip = (skip + 1) % max(count, 1)
				}
			}
		}
		if conn == nil || failures%max(count, 1) == 0 {
			pause = max(pause, min(pauseMin*time.Duration(failures), longestPause)-(awake()-tried))
		}
		c.lookUp()
		if c.isResolving() {
			began = awake()
		}
		// Fail if no server has ever responded, so that wrong endpoints or certificates do not look like a long wait.
		if (conn == nil || failures >= count) && awake()-began >= c.connectTimeout && c.identity() == "" {
			return c.unavailable()
		}
		sleep(ctx, jitter(pause))
	}
	if context.Cause(ctx) != errCallTimeout {
		return whyEnded(ctx)
	} else if errors.Is(last, ErrLimit) {
		return last
	}
	return c.unavailable()
}

// isRetryable reports whether a retry might not fail with err again. It is false only for a
// permanent rejection by a server, and thus true for nil.
func isRetryable(err error) bool {
	refused := refusal(err)
	switch refused.Code {
	case "", "unavailable", "deadline_exceeded", "aborted", "canceled":
		return true
	}
	return refused.Reason == "RATE_LIMITED"
}

// jitter adds up to 50% to pause, so that clients do not all retry at the same time.
func jitter(pause time.Duration) time.Duration { return pause + rand.N(pause/2+1) }
