package raftlock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"
)

// renewalGrainMax is how early a renewal may be, so that renewals share calls.
const renewalGrainMax = 50 * time.Millisecond

// lease is the hold of one name. Its times are those of now.
type lease struct {
	name, id   string
	token      uint64
	ttl        time.Duration
	length     time.Duration // less than ttl if another program has renewed with less
	start, end time.Duration
}

func (l *lease) countFrom(sent, granted time.Duration) {
	l.length = min(l.ttl, granted)
	l.start, l.end = sent, sent+safe(l.length)
}

// due is the latest time for the next renewal.
func (l *lease) due() time.Duration { return l.start + l.length/3 }

// renewAt is the time of the next renewal.
func (l *lease) renewAt() time.Duration {
	return l.due().Truncate(min(renewalGrainMax, l.length/100))
}

// safe is the part of a lease that a holder uses. A time service may slow this machine's clock down by 8.3 %.
func safe(length time.Duration) time.Duration { return length - length/10 }

func firstEnd(leases []*lease) time.Duration {
	end := leases[0].end
	for _, l := range leases {
		end = min(end, l.end)
	}
	return end
}

// renew asks until a server answers or ctx ends. Attempts overlap early, so that a frozen server does not use up the lease.
func (c *Client) renew(ctx context.Context, l *lease) (_ answer, answered bool) {
	e := c.cluster.newExchange(ctx, "Renew")
	defer e.close()
	// Without a TTL: it would be refused if the limit ttl_ms_max was lowered since the grant.
	r := request{Name: l.name, Owner: c.owner, Token: l.token}
	a, err := e.run(min(pauseMax, l.length/20), func(conn *connection) (answer, error) {
		a, err := e.ask(conn, min(attemptLimit, l.length/6), r)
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
	limit := min(attemptLimit, l.ttl/3)
	a, err := e.run(min(pauseMax, l.ttl/20), func(conn *connection) (answer, error) {
		a, err := e.ask(conn, limit, r)
		isRepeat = isRepeat || mayHaveRun(err)
		if err == errSilent {
			limit = min(attemptLimit, 2*limit)
		}
		return a, err
	})
	// The repeat of a release finds the lock gone. The repeat of a finish succeeds again.
	if err != nil || a.Success || isRepeat && keep == 0 {
		return err
	}
	return fmt.Errorf("%w: %q: %s", ErrLost, l.name, a.Message)
}

// unlockAll reports a loss before any other failure.
func (c *Client) unlockAll(ctx context.Context, leases []*lease, keep time.Duration) error {
	errs := together(len(leases), func(i int) error { return c.unlock(ctx, leases[i], keep) })
	for _, err := range errs {
		if errors.Is(err, ErrLost) {
			return err
		}
	}
	return cmp.Or(errs...)
}
