package raftlock

import (
	"context"
	"sync"
	"time"
)

const (
	graceMin   = 500 * time.Millisecond // of silence before a probe, and for its response, on a fast network
	probeLimit = 5 * time.Second        // a probe that has failed stays open: a late response measures a slow network
)

// health finds out whether the server behind a connection still serves. A frozen or partitioned server looks like a
// lock that is not free yet, so a connection with pending requests is probed when it is silent. Its times are those of awake.
type health struct {
	guard       sync.Mutex
	trusted     context.Context // ended and replaced when a probe fails
	distrust    context.CancelFunc
	pending     map[*request]struct{} // no response headers yet, and not retried elsewhere
	silentSince time.Duration
	heard       time.Duration // the last successful response; 0 if there was none
	isWaiting   bool          // the last response was that of a probe
	isMonitored bool
}

// grace is how long a healthy server may take to respond.
func (c *cluster) grace() time.Duration {
	return min(max(3*time.Duration(c.latency.Load()), c.graceMin), c.attemptLimit)
}

// measured takes the duration of a request without a wait. The estimate falls at once, so that one stall does not slow the next failover.
func (c *cluster) measured(sample time.Duration) {
	c.latency.Store(min(int64(sample), (c.latency.Load()+int64(sample))/2))
}

// expect monitors conn until the returned function is called with the outcome of r.
func (c *cluster) expect(conn *connection, r *request) (done func(served bool)) {
	sent := awake()
	conn.guard.Lock()
	defer conn.guard.Unlock()
	if len(conn.pending) == 0 {
		conn.silentSince, conn.isWaiting = sent, false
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

// trust ends at the next failed probe. The calls that are pending then must be retried elsewhere.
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

// hear needs the guard.
func (h *health) hear(isProbe bool) {
	h.heard = awake()
	h.silentSince, h.isWaiting = h.heard, isProbe
}

// monitor runs until nothing is pending on conn.
func (c *cluster) monitor(conn *connection) {
	for {
		name, rest := c.nextProbe(conn)
		if name == "" {
			return
		} else if rest > 0 {
			if !sleep(conn.life, min(rest, graceMin)) {
				return
			}
		} else if err := c.probe(conn, name); err != nil {
			c.reconnect(conn)
			c.failed(conn.server, err)
			conn.movePendingCalls()
		}
	}
}

// nextProbe returns the lock name of a pending request, and the time until a probe is due. Without a name, the monitor must end.
// If there is a name and no time is left, the probe has become a user of conn.
func (c *cluster) nextProbe(conn *connection) (name string, rest time.Duration) {
	conn.guard.Lock()
	defer conn.guard.Unlock()
	for r := range conn.pending {
		name = r.Name
		break
	}
	silence := c.grace()
	if conn.heard <= time.Duration(c.failedAt.Load()) {
		silence /= 5 // during a failover, each bad server must cost little
	} else if conn.isWaiting {
		silence *= 2 // long waits must cost little
	}
	rest = conn.silentSince + silence - awake()
	if conn.isMonitored = name != ""; conn.isMonitored && rest <= 0 {
		conn.use()
	}
	return name, rest
}

// probe reads a lock. That needs a quorum, writes nothing, and is allowed for everyone who may use the lock.
func (c *cluster) probe(conn *connection, name string) error {
	sent, outcome := awake(), make(chan error, 1)
	go func() {
		defer conn.leave()
		ctx, cancel := context.WithTimeout(conn.life, probeLimit)
		defer cancel()
		// The token leaves all other holders, and the waiters, out of the response.
		body, err := c.send(ctx, conn, "GetLock", request{Name: name, Token: 1})
		if err == nil {
			c.served(conn.server)
			c.measured(awake() - sent)
			err = decode(body, new(struct{}))
		}
		outcome <- err
	}()
	err := awaitInSteps(outcome, c.grace())
	conn.guard.Lock()
	defer conn.guard.Unlock()
	switch {
	case conn.heard > sent: // the server is only busy
	case err == nil || isFinal(err): // a server that denies the probe is no reason to retry the calls
		conn.hear(true)
	default:
		return err
	}
	return nil
}

// awaitInSteps waits for an outcome until limit. A stall of this process uses up only one step, so it does not look like a silent server.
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
