package raftlock

import (
	"cmp"
	"context"
	"time"

	"raftlock/internal/seam"
)

// backend is what a client's locks need from a cluster. [Client] implements it by calling the
// servers, and stubBackend implements it in memory for tests.
type backend interface {
	acquire(ctx context.Context, t terms, began time.Duration) ([]*lease, error)
	// track is called for each new lock, under the lock's mutex.
	track(l *Lock)
	renew(ctx context.Context, l *lease) (_ answer, answered bool)
	update(ctx context.Context, method string, r request) (answer, error)
	unlock(ctx context.Context, l *lease, keep time.Duration) error
}

// track does nothing, because servers report a loss in their responses.
func (c *Client) track(*Lock) {}

func init() {
	seam.NewClient = func(config any, stub seam.Cluster) (any, error) {
		c, err := newClient(config.(Config), newCluster(nil, credentials{}))
		if err == nil {
			c.backend = stubBackend{stub}
		}
		return c, err
	}
	seam.NewWithoutDefaults = func(config any) (any, error) {
		return newWithoutDefaults(config.(Config))
	}
}

// stubReleaseWait is how long a stub's Close waits for the release of a lock from Client.Lock. It
// is short, because many tests never release theirs.
const stubReleaseWait = time.Second

// stubBackend delegates acquisitions to raftlocktest. Everything else succeeds.
type stubBackend struct{ stub seam.Cluster }

func (b stubBackend) acquire(
	ctx context.Context, t terms, _ time.Duration,
) (leases []*lease, _ error) {
	token, err := b.stub.Acquire(ctx, t.names, t.wait == endless)
	if err != nil {
		return nil, cmp.Or(whyEnded(ctx), err)
	}
	for _, name := range t.names {
		l := t.newLease(name, "")
		l.token = token
		l.countFrom(now(), l.ttl)
		leases = append(leases, l)
	}
	return leases, nil
}

func (b stubBackend) track(l *Lock) {
	b.stub.Track(l.Token(), seam.Hold{
		Names:  l.names,
		IsHeld: func() bool { return l.Remaining() > 0 },
		Lose: func(name string) {
			l.disown(&LostError{name, CauseExpired, "the stub was told to lose the lock"})
			l.client.events.flush(callTimeout)
		},
	})
}

func (b stubBackend) renew(ctx context.Context, _ *lease) (answer, bool) {
	a, _ := b.update(ctx, "Renew", request{})
	return a, true
}

// update grants the longest possible lease, which the lock caps at its TTL.
func (stubBackend) update(context.Context, string, request) (answer, error) {
	return answer{Success: true, RemainingMs: ttlMax.Milliseconds(), sent: now()}, nil
}

func (b stubBackend) unlock(_ context.Context, l *lease, _ time.Duration) error {
	b.stub.Forget(l.token)
	return nil
}
