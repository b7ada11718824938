package raftlock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"
)

// renewalLimit is how long the answer to a renewal is awaited. It bounds the attempts that are under way.
const renewalLimit = 10 * time.Second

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

// due is the time of the next renewal.
func (l *lease) due() time.Duration { return l.start + l.length/3 }

// safe is the part of a lease that a holder uses. A time service may slow this machine's clock down by 8.3 %.
func safe(length time.Duration) time.Duration { return length - length/10 }

func firstEnd(leases []*lease) time.Duration {
	end := leases[0].end
	for _, l := range leases {
		end = min(end, l.end)
	}
	return end
}

// renew asks until a server answers or ctx ends. An attempt that is slow goes on beside the next one: so a frozen
// server does not eat the lease, and a slow one still counts.
func (c *Client) renew(ctx context.Context, l *lease) (_ answer, answered bool) {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	// Without a TTL: it would be refused if the limit ttl_ms_max was lowered since the grant.
	r := request{Name: l.name, Owner: c.owner, Token: l.token}
	first := make(chan answer, 1)
	c.cluster.retry(ctx, min(pauseMax, l.length/20), func(s *server) error {
		outcome := make(chan error, 1)
		go func() {
			a, err := c.cluster.ask(ctx, s, renewalLimit, "Renew", r)
			if err != nil {
				outcome <- err
				return
			}
			select {
			case first <- a:
				stop()
			default:
			}
		}()
		select {
		case err := <-outcome:
			if isFinal(err) {
				return errors.New(err.Error()) // not final here: rights or the token may be mended in time
			}
			return err
		case <-time.After(min(attemptLimit, l.length/6)):
			return errSilent
		case <-ctx.Done():
			return nil
		}
	})
	select {
	case a := <-first:
		return a, true
	default:
		return answer{}, false
	}
}

// unlock ends a lease, or a wait if it has no token yet. With keep, it says that the work is finished.
func (c *Client) unlock(ctx context.Context, l *lease, keep time.Duration) error {
	r := request{Name: l.name, Owner: c.owner, ID: l.id, Token: l.token, KeepMs: keep.Milliseconds()}
	var a answer
	var isRepeat bool
	// A short lease must leave time for a second server.
	limit := min(attemptLimit, l.ttl/3)
	err := c.cluster.retry(ctx, min(pauseMax, l.ttl/20), func(s *server) (err error) {
		a, err = c.cluster.ask(ctx, s, limit, "Unlock", r)
		isRepeat = isRepeat || mayHaveRun(err)
		if err == errSilent {
			limit = min(attemptLimit, 2*limit)
		}
		return err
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
