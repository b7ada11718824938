package raftlock

import (
	"cmp"
	"context"
	"time"
)

// Extend renews the lease for at least ttl from now, and raises the lock's TTL to ttl. It never
// shortens either, so if this process crashes or reaches its [MaxHold] limit, others wait for the
// longer lease.
//
// Extend returns [ErrLost] if the lock is lost or revoked; a revoked lock remains usable until its
// lease expires. It returns [ErrInvalid] if the cluster grants less than ttl. After any error other
// than ErrLost, the lock is still held.
func (l *Lock) Extend(ctx context.Context, ttl time.Duration) error {
	delay := l.leases[0].delay
	if err := checkTTL(ttl, delay); err != nil {
		return err
	}
	ttl = ttl.Truncate(time.Millisecond)
	return l.update(ctx, "Renew", request{AtLeastMs: (ttl + delay).Milliseconds()}, func(one *lease, a answer) error {
		l.renewed(one, a)
		l.mu.Lock()
		defer l.mu.Unlock()
		switch {
		case !l.isHeld():
			return nil // update reports why
		case l.isRevoked():
			return l.expiry(one)
		case one.usable(a) < ttl:
			// A leader below state machine version 3 reports success, but ignores AtLeastMs.
			return invalid(
				"cannot extend %q to %v: the cluster granted only %v; check that `rules` in `raftlock status` is at least 3",
				one.name, ttl, one.usable(a),
			)
		}
		one.raiseTTL(ttl)
		l.setTimer()
		return nil
	})
}

// Annotate replaces all of the lock's metadata, which other clients see in [Holder]. Keys and
// values may total 4 KiB.
//
// Annotate returns [ErrLost] if the lock is lost. After other errors, the lock is still held.
func (l *Lock) Annotate(ctx context.Context, metadata map[string]string) error {
	if err := checkMetadata(metadata); err != nil {
		return err
	}
	return l.update(ctx, "Annotate", request{Metadata: metadata, Sequence: l.sequence.Add(1)}, func(one *lease, a answer) error {
		if !a.Success {
			l.disown(l.rejection(one.name, a.Message))
		}
		return nil
	})
}

// update sends r for each lock name, independently of renewals, and passes the responses to apply.
// It stops when the hold ends, or when Close stops the renewals.
func (l *Lock) update(
	ctx context.Context, method string, r request, apply func(*lease, answer) error,
) error {
	ctx, cancel := withCallTimeout(ctx, l.client.cluster.connectTimeout)
	defer cancel()
	l.mu.Lock()
	mayUpdate := l.isHeld() && !l.isClosed
	if mayUpdate {
		defer context.AfterFunc(l.callContext(), cancel)()
	}
	l.mu.Unlock()
	var errs []error
	if mayUpdate {
		errs = together(len(l.leases), func(i int) error {
			one := l.leases[i]
			r := r
			r.Name = one.name
			r.Owner = l.client.owner
			r.Token = one.token
			a, err := l.client.backend.update(ctx, method, r)
			if err != nil {
				return err
			}
			return apply(one, a)
		})
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.isHeld() {
		return cmp.Or(l.loss, ErrReleased)
	} else if l.isClosed {
		return ErrClosed
	}
	return lossFirst(errs)
}

// update sends an extension or an annotation as a unary call, and retries it until a server
// responds.
func (c *Client) update(ctx context.Context, method string, r request) (answer, error) {
	e := c.cluster.newExchange(ctx, method)
	defer e.close()
	e.isUpdate = true
	return e.run(pauseMax, func(conn *connection) (answer, error) {
		return e.ask(conn, e.attemptTimeout, r)
	})
}
