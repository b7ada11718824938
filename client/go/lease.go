package raftlock

import (
	"cmp"
	"context"
	"errors"
	"time"
)

// renewalGrainMax is how early a renewal may be, so that renewals share calls.
const renewalGrainMax = 50 * time.Millisecond

// lease is the hold of one name. Its times are those of now.
type lease struct {
	name, id   string
	token      uint64
	delay      time.Duration // the lock delay, which the servers add to the lease
	ttl        time.Duration
	granted    time.Duration // the lease in the newest response, minus the delay
	length     time.Duration // less than ttl if another program has renewed with less
	start, end time.Duration
	version    uint64 // of the newest response; 0 before state machine version 3
	isRevoked  bool
}

func (t terms) newLease(name, id string) *lease {
	return &lease{name: name, id: id, ttl: t.ttl.Truncate(time.Millisecond), delay: t.delay.Truncate(time.Millisecond)}
}

func (l *lease) countFrom(sent, granted time.Duration) {
	l.granted, l.length = granted, min(l.ttl, granted)
	l.start, l.end = sent, sent+safe(l.length)
}

// usable returns the part of the lease in a that comes before the lock delay.
func (l *lease) usable(a answer) time.Duration { return max(a.remaining()-l.delay, 0) }

// accept applies a successful Renew response, unless a newer one has overtaken it or the lease is revoked.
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

// raiseTTL applies a confirmed extension to the newest response, which may be that of a concurrent renewal.
func (l *lease) raiseTTL(ttl time.Duration) {
	if !l.isRevoked {
		l.ttl = max(l.ttl, ttl)
		l.countFrom(l.start, l.granted)
	}
}

// revoke shortens the lease to the grace period in a.
func (l *lease) revoke(a answer) { l.isRevoked, l.end = true, min(l.end, a.sent+safe(l.usable(a))) }

// due is the latest time for the next renewal.
func (l *lease) due() time.Duration { return l.start + l.length/3 }

// renewAt is the time of the next renewal.
func (l *lease) renewAt() time.Duration {
	return l.due().Truncate(min(renewalGrainMax, l.length/100))
}

// safe is the part of a lease that a holder uses. A time service may slow this machine's clock down by 8.3 %.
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

// renew asks until a server answers or ctx ends. Attempts overlap early, so that a frozen server does not use up the lease.
func (c *Client) renew(ctx context.Context, l *lease) (_ answer, answered bool) {
	e := c.cluster.newExchange(ctx, "Renew")
	defer e.close()
	// Without a TTL: it would be refused if the limit ttl_ms_max was lowered since the grant.
	r := request{Name: l.name, Owner: c.owner, Token: l.token}
	a, err := e.run(min(pauseMax, l.length/20), func(conn *connection) (answer, error) {
		a, err := e.ask(conn, min(e.attemptLimit, l.length/6), r)
		if isFinal(err) {
			err = errors.New(err.Error()) // not final here: rights or the token may be mended in time
		}
		return a, err
	})
	return a, err == nil
}

// unlock ends a lease, or a wait if it has no token yet. With keep, it says that the work is finished.
func (c *Client) unlock(ctx context.Context, l *lease, keep time.Duration) error {
	r := request{Name: l.name, Owner: c.owner, ID: l.id, Token: l.token, KeepMs: keep.Milliseconds()}
	e := c.cluster.newExchange(ctx, "Unlock")
	defer e.close()
	var isRepeat bool
	// A short lease must leave time for a second server.
	limit := min(e.attemptLimit, l.ttl/3)
	a, err := e.run(min(pauseMax, l.ttl/20), func(conn *connection) (answer, error) {
		a, err := e.ask(conn, limit, r)
		isRepeat = isRepeat || mayHaveRun(err)
		if err == errSilent {
			limit = min(e.attemptLimit, 2*limit)
		}
		return a, err
	})
	// The repeat of a release finds the lock gone. The repeat of a finish succeeds again.
	if err != nil || a.Success || isRepeat && keep == 0 {
		return err
	}
	return &LostError{l.name, CauseNotHolder, a.Message}
}

func (c *Client) unlockAll(ctx context.Context, leases []*lease, keep time.Duration) error {
	return lossFirst(together(len(leases), func(i int) error { return c.backend.unlock(ctx, leases[i], keep) }))
}

// lossFirst returns a loss before any other failure.
func lossFirst(errs []error) error {
	for _, err := range errs {
		if errors.Is(err, ErrLost) {
			return err
		}
	}
	return cmp.Or(errs...)
}
