package raftlock

// This file probes a connection that has gone silent, and fails over if the probe fails too.

import (
	"context"
	"sync"
	"time"
)

const (
	// probeTimeoutMin is the silence before a probe, and the probe's timeout, on a fast network.
	probeTimeoutMin = 500 * time.Millisecond
	// probeLimit is how long a probe stays open, so that a late response updates the latency
	// estimate.
	probeLimit = 5 * time.Second
)

// health tracks whether the server behind a connection is still serving. To a waiter, a frozen or
// partitioned server looks like a lock that is not free yet, so a silent connection with pending
// requests is probed. Times are on the awake() clock.
type health struct {
	guard    sync.Mutex
	trusted  context.Context // canceled and replaced when a probe fails
	distrust context.CancelFunc
	// pending has the requests that have no response headers yet, and were not retried elsewhere.
	pending     map[*request]struct{}
	silentSince time.Duration
	heard       time.Duration // the last successful response; 0 if there was none
	isWaiting   bool          // the last response was that of a probe
	isMonitored bool
}

// probeTimeout is how long a healthy server may take to respond.
func (c *cluster) probeTimeout() time.Duration {
	return min(max(3*time.Duration(c.latency.Load()), c.probeTimeoutMin), c.attemptTimeout)
}

// measured updates the latency estimate with the duration of a request that did not wait. The
// estimate drops immediately, so that one stall does not slow down the next failover.
func (c *cluster) measured(sample time.Duration) {
	c.latency.Store(min(int64(sample), (c.latency.Load()+int64(sample))/2))
}

// expect monitors conn until the returned function is called with the outcome of r.
func (c *cluster) expect(conn *connection, r *request) (done func(served bool)) {
	sent := awake()
	conn.guard.Lock()
	defer conn.guard.Unlock()
	if len(conn.pending) == 0 {
		conn.silentSince = sent
		conn.isWaiting = false
	}
	conn.pending[r] = struct{}{}
	if !conn.isMonitored {
		conn.isMonitored = true
		go c.monitor(conn)
	}
	return func(served bool) {
		if served {
			c.served(conn.server)
		}
		conn.guard.Lock()
		defer conn.guard.Unlock()
		delete(conn.pending, r)
		if served {
			conn.hear(false)
			if r.WaitMs == 0 {
				c.measured(conn.heard - sent)
			}
		}
	}
}

// trust returns a context that is canceled when the next probe fails. Calls that are pending then
// must be retried elsewhere.
func (h *health) trust() context.Context {
	h.guard.Lock()
	defer h.guard.Unlock()
	return h.trusted
}

func (h *health) movePendingCalls() {
	h.guard.Lock()
	defer h.guard.Unlock()
	clear(h.pending)
	h.distrust()
	h.trusted, h.distrust = context.WithCancel(context.Background())
}

func (h *health) hasServed() bool {
	h.guard.Lock()
	defer h.guard.Unlock()
	return h.heard != 0
}

// hear records a successful response. The caller must hold h.guard.
func (h *health) hear(isProbe bool) {
	h.heard = awake()
	h.silentSince = h.heard
	h.isWaiting = isProbe
}

// monitor runs until nothing is pending on conn.
func (c *cluster) monitor(conn *connection) {
	for {
		name, rest := c.nextProbe(conn)
		if name == "" {
			return
		}

		if rest > 0 {
			isOpen := sleep(conn.life, min(rest, probeTimeoutMin))
			if !isOpen {
				return
			}
			continue
		}

		err := c.probe(conn, name)
		if err != nil {
			c.reconnect(conn)
			c.failOver(conn.server, err)
			conn.movePendingCalls()
		}
	}
}

// nextProbe returns the lock name of a pending request, and the time until a probe is due. If the
// name is empty, the monitor must exit. If a probe is due now, nextProbe has already called
// conn.use for it.
func (c *cluster) nextProbe(conn *connection) (name string, rest time.Duration) {
	conn.guard.Lock()
	defer conn.guard.Unlock()
	for r := range conn.pending {
		name = r.Name
		break
	}
	silence := c.probeTimeout()
	if conn.heard <= time.Duration(c.failedAt.Load()) {
		silence /= 5 // during a failover, detect each bad server quickly
	} else if conn.isWaiting {
		silence *= 2 // probe less often during long waits
	}
	rest = conn.silentSince + silence - awake()
	conn.isMonitored = name != ""
	if conn.isMonitored && rest <= 0 {
		conn.use()
	}
	return name, rest
}

// probe checks the server by reading a lock. A read needs a quorum, writes nothing, and is allowed
// for any user of the lock.
func (c *cluster) probe(conn *connection, name string) error {
	sent := awake()
	outcome := make(chan error, 1)
	go func() {
		defer conn.endUse()
		ctx, cancel := context.WithTimeout(conn.life, probeLimit)
		defer cancel()
		// Filtering by a fencing token keeps the response small, because it omits all other holders
		// and the waiters.
		body, err := c.send(ctx, conn, "GetLock", request{Name: name, Token: 1})
		if err == nil {
			c.served(conn.server)
			c.measured(awake() - sent)
			err = decode(body, new(struct{}))
		}
		outcome <- err
	}()
	err := awaitInSteps(outcome, c.probeTimeout())
	if err == errSilent && conn.hasDialedSince(sent) {
		// No socket had a free stream, so the handshakes have used up the timeout.
		err = awaitInSteps(outcome, c.probeTimeout())
	}
	conn.guard.Lock()
	defer conn.guard.Unlock()
	switch {
	case conn.heard > sent: // the server is only busy
	case err == nil || !isRetryable(err):
		// A server that denies the probe is no reason to retry the calls.
		conn.hear(true)
	default:
		return err
	}
	return nil
}

// awaitInSteps waits for an outcome until limit. A stall of this process uses up only one step, so
// it does not look like a silent server.
func awaitInSteps(outcome <-chan error, limit time.Duration) error {
	const steps = 5
	for range steps {
		select {
		case err := <-outcome:
			return err
		case <-time.After(limit / steps):
		}
	}
	return errSilent
}
