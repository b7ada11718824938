package raftlock

// This file tracks the lease of one lock name, and sends its renewals and its release.

import (
	"cmp"
	"context"
	"errors"
	"time"
)

// renewalGrainMax is how early a renewal may be, so that renewals share calls.
const renewalGrainMax = 50 * time.Millisecond

// lease is the hold on one lock name. Its times are on the now() clock.
type lease struct {
	name, id string
	token    uint64
	delay    time.Duration // the lock delay, which the servers add to the lease
	ttl      time.Duration
	granted  time.Duration // the lease in the newest response, minus the delay
	// length is less than ttl if another client has renewed the lock with a shorter TTL.
	length     time.Duration
	start, end time.Duration
	version    uint64 // the lease version in the newest response, or 0 if it had none
	isRevoked  bool
}

func (t terms) newLease(name, id string) *lease {
	return &lease{
		name:  name,
		id:    id,
		ttl:   t.ttl.Truncate(time.Millisecond),
		delay: t.delay.Truncate(time.Millisecond),
	}
}

func (l *lease) countFrom(sent, granted time.Duration) {
	l.granted, l.length = granted, min(l.ttl, granted)
	l.start, l.end = sent, sent+safe(l.length)
}

// usable returns the remaining lease in a response, excluding the lock delay.
func (l *lease) usable(a answer) time.Duration { return max(a.remaining()-l.delay, 0) }

// accept applies a successful Renew response, unless a newer one has overtaken it or the lease is
// revoked.
func (l *lease) accept(a answer) {
	isNewest := a.sent >= l.start
	if a.LeaseVersion != 0 && a.LeaseVersion != l.version {
		isNewest = a.LeaseVersion > l.version
	}
	if isNewest && !l.isRevoked {
		l.version = max(l.version, a.LeaseVersion)
		l.countFrom(a.sent, l.usable(a))
	}
}

// raiseTTL applies a confirmed extension to the newest response, which may be that of a concurrent
// renewal.
func (l *lease) raiseTTL(ttl time.Duration) {
	if !l.isRevoked {
		l.ttl = max(l.ttl, ttl)
		l.countFrom(l.start, l.granted)
	}
}

// revoke shortens the lease to the grace period stated in a response.
func (l *lease) revoke(a answer) { l.isRevoked, l.end = true, min(l.end, a.sent+safe(l.usable(a))) }

// due is the latest time for the next renewal.
func (l *lease) due() time.Duration { return l.start + l.length/3 }

// renewAt is the time of the next renewal.
func (l *lease) renewAt() time.Duration {
	return l.due().Truncate(min(renewalGrainMax, l.length/100))
}

// safe returns the part of a lease that a holder may rely on. NTP slewing can slow this machine's
// clock by up to 8.3%.
func safe(length time.Duration) time.Duration { return length - length/10 }

func firstToEnd(leases []*lease) *lease {
	first := leases[0]
	for _, l := range leases {
		if l.end < first.end {
			first = l
		}
	}
	return first
}

func firstEnd(leases []*lease) time.Duration { return firstToEnd(leases).end }

// renew retries until a server responds or ctx is done. Attempts have short timeouts and may
// overlap, so that a frozen server does not use up the lease.
func (c *Client) renew(ctx context.Context, l *lease) (_ answer, answered bool) {
	e := c.cluster.newExchange(ctx, "Renew")
	defer e.close()
	// The request has no TTL, which would be rejected if the ttl_ms_max limit has been lowered
	// since the grant.
	r := request{Name: l.name, Owner: c.owner, Token: l.token}
	a, err := e.run(min(pauseMax, l.length/20), func(conn *connection) (answer, error) {
		a, err := e.ask(conn, min(e.attemptTimeout, l.length/6), r)
		if !isRetryable(err) {
			// Keep retrying: the permissions or the auth token may be fixed in time.
			err = errors.New(err.Error())
		}
		return a, err
	})
	return a, err == nil
}

// shortenToDelay makes a lease expire after its lock delay. The fencing token and the lease version
// keep a late request from shortening another lease. If the call fails, or the lease has no
// version to send, the lease runs for its full length.
func (c *Client) shortenToDelay(ctx context.Context, l lease) {
	r := request{
		Name:    l.name,
		Owner:   c.owner,
		Token:   l.token,
		Version: l.version,
		TTLMs:   max(l.delay, time.Second).Milliseconds(),
	}
	// An in-flight renewal can make the lease version stale. The response then contains the current
	// version.
	for attempt := 0; attempt < 2 && r.Version != 0; attempt++ {
		a, err := c.update(ctx, "Renew", r)
		if err != nil || !a.Success || a.RemainingMs <= r.TTLMs {
			return
		}
		r.Version = a.LeaseVersion
	}
}

// unlock releases a lease, or cancels the wait if it has no fencing token yet. A nonzero keep marks
// the lock done.
func (c *Client) unlock(ctx context.Context, l *lease, keep time.Duration) error {
	r := request{
		Name:   l.name,
		Owner:  c.owner,
		ID:     l.id,
		Token:  l.token,
		KeepMs: keep.Milliseconds(),
	}
	e := c.cluster.newExchange(ctx, "Unlock")
	defer e.close()
	var isRepeat bool
	// Even a short lease must leave time to try a second server.
	limit := min(e.attemptTimeout, l.ttl/3)
	a, err := e.run(min(pauseMax, l.ttl/20), func(conn *connection) (answer, error) {
		a, err := e.ask(conn, limit, r)
		isRepeat = isRepeat || mayHaveRun(err)
		if err == errSilent {
			limit = min(e.attemptTimeout, 2*limit)
		}
		return a, err
	})
	// A retried release may find the lock already released, which is not a loss. A retried done
	// mark reports success again.
	if err != nil || a.Success || isRepeat && keep == 0 {
		return err
	}
	return &LostError{l.name, CauseNotHolder, a.Message}
}

func (c *Client) unlockAll(ctx context.Context, leases []*lease, keep time.Duration) error {
	return lossFirst(
		together(len(leases), func(i int) error { return c.backend.unlock(ctx, leases[i], keep) }),
	)
}

// lossFirst returns the first error in errs, preferring an ErrLost.
func lossFirst(errs []error) error {
	for _, err := range errs {
		if errors.Is(err, ErrLost) {
			return err
		}
	}
	return cmp.Or(errs...)
}
