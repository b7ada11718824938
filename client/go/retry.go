package raftlock

// This file has the retry loop that calls run in. It decides which errors cause a failover, and how
// long to back off.

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"sync/atomic"
	"time"
)

const (
	// attemptTimeout is the timeout for an attempt that does not wait, before another server is
	// tried.
	attemptTimeout = 2 * time.Second
	// callTimeout is the timeout for a call that does not wait; longer than an election.
	callTimeout = 5 * time.Second
	pauseMin    = 25 * time.Millisecond // the initial backoff after all servers have failed
	// pauseMax is the maximum backoff, so that the end of an outage is noticed soon.
	pauseMax = 500 * time.Millisecond
	// retryDelayMax caps a server's retry delay, so that a bad value cannot stall a call.
	retryDelayMax = time.Minute
)

var (
	errSilent      = errors.New("timed out waiting for a response")
	errCallTimeout = errors.New("call timed out")
)

var processStart = time.Now()

// awake reads Go's monotonic clock, which needs no system call but stops while the machine is
// suspended. Use it for backoff, never for leases. Its values are not comparable with those of
// now().
func awake() time.Duration { return time.Since(processStart) + 1 } // never 0, which means "not set"

// hasPassed reports whether a time on the now() clock has passed. The time is usually 0, which
// needs no system call.
func hasPassed(at *atomic.Int64) bool { return at.Load() == 0 || int64(now()) >= at.Load() }

// withCallTimeout returns a context with a timeout that retry reports as ErrUnavailable.
func withCallTimeout(
	ctx context.Context, limit time.Duration,
) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(ctx, limit, errCallTimeout)
}

// retry tries one server after another, until an attempt succeeds or fails permanently, or until
// ctx is done.
func (c *cluster) retry(
	ctx context.Context, over lane, longestPause time.Duration, attempt func(*connection) error,
) error {
	var began time.Duration // when connectTimeout started to run
	var last error          // the error of the last attempt
	skip := 0               // how far this call has moved past the current server

	for failures := 1; ctx.Err() == nil; failures++ {
		tried := awake()
		count := c.count()
		began = cmp.Or(began, tried)

		var pause time.Duration
		conn, err := c.connect(ctx, over, skip)
		if err == nil {
			err = attempt(conn)
			conn.endUse()
			if single := asSingleServer(err); single != nil {
				if err = c.admitSingleServer(ctx, conn.server, single.clusterID); err == nil {
					failures--
					continue
				}
			}
			if err == nil || !isRetryable(err) {
				return c.explainRejection(err)
			}
			if ctx.Err() != nil {
				break // the call has ended, which is not the server's fault
			}

			last = err
			pause, skip = c.handleFailure(conn, err, skip, count)
		}

		// Back off only after a round in which all servers failed. The attempt's own duration
		// counts toward the backoff.
		noneConnects := conn == nil
		endsRound := failures%max(count, 1) == 0
		if noneConnects || endsRound {
			backoff := min(pauseMin*time.Duration(failures), longestPause)
			elapsed := awake() - tried
			pause = max(pause, backoff-elapsed)
		}

		// The addresses may have changed. A name's first lookup does not use up connectTimeout.
		c.lookUp()
		if c.isResolving() {
			began = awake()
		}

		// Fail if no server has ever responded, so that wrong endpoints or certificates do not look
		// like a long wait.
		triedAll := noneConnects || failures >= count
		isOverdue := awake()-began >= c.connectTimeout
		if triedAll && isOverdue && c.identity() == "" {
			return c.unavailable()
		}

		sleep(ctx, jitter(pause))
	}

	if context.Cause(ctx) != errCallTimeout {
		return whyEnded(ctx)
	}
	if errors.Is(last, ErrLimit) {
		return last
	}
	return c.unavailable()
}

// handleFailure reacts to an attempt that has failed with a retryable error. It returns the minimum
// pause before the next attempt, and that attempt's offset from the current server. skip is the
// offset of the failed attempt, and count is the number of servers.
func (c *cluster) handleFailure(
	conn *connection, err error, skip, count int,
) (pause time.Duration, nextSkip int) {
	refused := refusal(err)
	switch refused.Reason {
	case "RATE_LIMITED":
		// The server works, so the call stays there.
		c.throttled(conn.server, err)
		return refused.retryDelay, skip
	case "QUEUE_BUSY", "TOO_MANY_WATCHES", "CHANGES_MISSED", "SLOW_CONSUMER":
		// Only this call moves to another server.
		return refused.retryDelay, skip + 1
	}

	// After a timeout, a probe decides whether the server is dead or just slow.
	if !errors.Is(err, errSilent) {
		c.reconnect(conn)
	}
	c.failOver(conn.server, err)

	// A failover does not advance a call that has moved past the current server.
	if skip > 0 {
		skip = (skip + 1) % max(count, 1)
	}
	return refused.retryDelay, skip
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
