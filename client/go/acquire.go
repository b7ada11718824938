package raftlock

// This file acquires locks: it sends the Lock calls, and waits with long polls.

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"slices"
	"time"
)

const (
	waitMax = 10 * time.Minute // the longest wait that one request may ask for
	// longPollInterval is the long-poll interval; a server keeps the queue position for 10 s.
	longPollInterval = 3 * time.Second
	// burstMax limits the concurrent Lock requests that do not wait. Thousands of them would time
	// out, be retried, and leave the servers no time for renewals.
	burstMax = 128
	// An ordered round waits for further locks while it holds some. To break deadlocks, it gives up
	// after a timeout. That timeout doubles each time, up to deadlockTimeoutMax or a third of the
	// TTL, because the locks are not renewed meanwhile.
	deadlockTimeoutMin = 200 * time.Millisecond
	deadlockTimeoutMax = 10 * time.Second
)

// errAgain means that a request left no lock held, and that a retry with a new request ID may
// succeed.
var errAgain = errors.New("retry with a new request ID")

// acquisition is the state of one call that acquires one or more locks.
type acquisition struct {
	*Client
	terms
	deadline        time.Duration
	deadlockTimeout time.Duration // for the next ordered round
}

// acquire returns a new lease for each lock name. On failure, it releases whatever it has acquired.
//
// Odd rounds hold no lock while they wait. That would rarely get several busy locks, so even rounds
// wait for the locks in order.
func (c *Client) acquire(ctx context.Context, t terms, began time.Duration) ([]*lease, error) {
	q := &acquisition{c, t, began + t.wait, deadlockTimeoutMin}
	c.cluster.awaitAddress(ctx)
	if t.wait < endless {
		limit := c.cluster.connectTimeout
		if t.wait > 0 {
			limit = max(limit, q.deadline-now()+attemptTimeout)
		}
		var cancel context.CancelFunc
		ctx, cancel = withCallTimeout(ctx, limit)
		defer cancel()
	}
	c.releases.await(ctx, t.names)
	first := slices.Min(t.names) // so that callers with the same lock names wait in the same queue
	for round := time.Duration(1); ; round++ {
		var leases []*lease
		var err error
		if round%2 == 0 && len(t.names) > 1 && t.wait > 0 {
			leases, err = q.takeInOrder(ctx)
		} else {
			leases, err = q.takeAll(ctx, first)
		}
		if err == nil {
			return leases, nil
		}
		if len(leases) > 0 {
			for _, l := range leases {
				// If the lease has expired, another attempt may have been granted under a new
				// token.
				l.token = 0
			}
			select {
			case <-c.cleanUp(func(ctx context.Context) { c.unlockAll(ctx, leases, 0) }):
			case <-ctx.Done():
			}
		}
		var busy *BusyError
		if errors.As(err, &busy) && busy.kind == ErrNotAcquired && now() < q.deadline {
			first = busy.Name
		} else if q.candidate.retriesAfter(ctx, err) && now() < q.deadline {
			q.candidate.pause(ctx, first, err, q.deadline-now())
			continue
		} else if err != errAgain {
			return nil, err
		}
		sleep(ctx, jitter(min(pauseMin*round, pauseMax)))
	}
}

// takeInOrder waits for each lock in turn, sorted by UTF-8 bytes as in every client. On error, it
// returns the leases that the caller must release.
func (q *acquisition) takeInOrder(ctx context.Context) (leases []*lease, _ error) {
	step := *q
	began := now()
	for _, name := range slices.Sorted(slices.Values(q.names)) {
		one, err := step.take(ctx, name, true)
		if err != nil {
			return leases, err
		}
		if leases = append(leases, one); len(leases) == 1 {
			limit := min(deadlockTimeoutMax, q.ttl/3)
			// The other queues are probably about as long as the first.
			step.wait = min(max(jitter(q.deadlockTimeout), (now()-began)*3/2), limit)
			step.deadline = min(q.deadline, now()+step.wait)
			q.deadlockTimeout = min(2*q.deadlockTimeout, limit*2/3) // leaves room for the jitter
		}
	}
	return leases, q.confirm(ctx, leases)
}

// takeAll waits for the lock named first, and only tries the others. On error, it returns the
// leases that the caller must release.
func (q *acquisition) takeAll(ctx context.Context, first string) ([]*lease, error) {
	one, err := q.take(ctx, first, q.wait > 0)
	if err != nil {
		return nil, err
	}
	if len(q.names) == 1 && now() <= one.due() {
		return []*lease{one}, nil
	}
	leases := make([]*lease, len(q.names))
	errs := together(len(leases), func(i int) (err error) {
		if leases[i] = one; q.names[i] != first {
			leases[i], err = q.take(ctx, q.names[i], false)
		}
		return err
	})
	leases = slices.DeleteFunc(leases, func(l *lease) bool { return l == nil })
	for _, failure := range errs {
		if failure != nil && failure != errAgain && !errors.Is(failure, ErrNotAcquired) {
			return leases, failure // waiting for another lock would not help
		}
	}
	if err := cmp.Or(errs...); err != nil {
		return leases, err
	}
	return leases, q.confirm(ctx, leases)
}

// confirm renews new leases, for two reasons. After a slow response, the client cannot tell when a
// lease began. And with several locks, a renewal proves that all of them were still held when the
// highest fencing token was granted.
func (q *acquisition) confirm(ctx context.Context, leases []*lease) error {
	ctx, cancel := withCallTimeout(ctx, q.ttl)
	defer cancel()
	errs := together(len(leases), func(i int) error {
		a, answered := q.renew(ctx, leases[i])
		if !answered || !a.Success {
			return errAgain
		}
		leases[i].accept(a)
		return nil
	})
	if now() >= firstEnd(leases) {
		return errAgain
	}
	return cmp.Or(errs...)
}

// take acquires one lock. Waiting requests cannot be throttled, because each needs its queue
// position. So during a burst, take first makes a throttled attempt that does not wait.
func (q *acquisition) take(ctx context.Context, name string, waits bool) (*lease, error) {
	isBurst := q.taking.Add(1) > burstMax
	defer q.taking.Add(-1)
	if !waits || isBurst {
		if l, err := q.try(ctx, name); !waits || !errors.Is(err, ErrNotAcquired) {
			return l, err
		}
	}
	return q.request(ctx, name, true)
}

func (q *acquisition) try(ctx context.Context, name string) (*lease, error) {
	select {
	case q.tries <- struct{}{}:
		defer func() { <-q.tries }()
	case <-ctx.Done(): // request then sends nothing, and returns the context's error
	}
	return q.request(ctx, name, false)
}

// request acquires one lock, using the same request ID for all attempts.
func (q *acquisition) request(ctx context.Context, name string, waits bool) (*lease, error) {
	l := q.newLease(name, newRequestID())
	e := q.cluster.newExchange(ctx, "Lock")
	defer e.close()
	if waits {
		e.waitEnd = q.deadline
	}
	var mayBeKnown bool // the cluster may have a queue position or a grant for this request ID
	// strayedFrom is the client's cluster ID when a server of another cluster received this
	// request.
	var strayedFrom string
	attempt := func(conn *connection) (answer, error) {
		home := q.cluster.identity()
		a, err := q.askForLock(e, conn, l, waits)
		mayBeKnown = mayBeKnown || a.Queued || a.Success || mayHaveRun(err)
		if errors.Is(err, errForeign) {
			strayedFrom = cmp.Or(strayedFrom, home, q.cluster.identity())
			giveUp := request{Name: name, Owner: q.owner, ID: l.id}
			conn.use() // behind a load balancer, another connection may lead to another cluster
			q.cleanUp(func(ctx context.Context) {
				defer conn.endUse()
				q.cluster.call(ctx, conn, attemptTimeout, "Unlock", giveUp)
			})
		}
		return a, err
	}
	a, err := e.run(pauseMax, attempt)
	for err == nil && a.Queued && now() < q.deadline {
		a, err = e.run(pauseMax, attempt)
	}
	switch {
	case strayedFrom != "" && strayedFrom != q.cluster.identity():
		// The client has switched to that cluster, where the pending Unlock would release this
		// grant.
		err = errAgain
	case refusal(err).Reason == "REQUEST_ID_FINISHED":
		err = errAgain
	case err != nil:
	case a.Success:
		l.token = a.Token
		l.version = a.LeaseVersion
		l.countFrom(a.sent, l.ttl)
		e.keptToken.Store(a.Token)
		q.cluster.countGrant(name)
		return l, nil
	case a.Done:
		err = &BusyError{
			Name:         name,
			Holder:       a.Holder,
			kind:         ErrDone,
			sinceLastRun: time.Duration(a.LastRunMs) * time.Millisecond,
		}
	default:
		// The lock may have been granted and revoked during the wait.
		mayBeKnown = mayBeKnown || waits
		err = NewBusyError(name, a.Holder)
	}
	if mayBeKnown {
		e.isGivenUp.Store(true)
		q.cleanUp(func(ctx context.Context) { q.unlock(ctx, l, 0) })
	}
	return nil, err
}

// askForLock makes one attempt. An attempt that waits is one long poll.
func (q *acquisition) askForLock(
	e *exchange, conn *connection, l *lease, waits bool,
) (answer, error) {
	r := request{
		Name: l.name, Owner: q.owner, ID: l.id, TTLMs: (l.ttl + l.delay).Milliseconds(),
		Mode: q.mode(), Permits: q.permits, Capacity: q.capacity, Metadata: q.metadata,
		MarksDone: q.marksDone,
	}
	if !waits {
		return q.ask(e, conn, e.attemptTimeout, r)
	}
	s := conn.server
	for {
		most := cmp.Or(time.Duration(s.waitMax.Load()), waitMax)
		a, err := q.askToWait(e, conn, r, most)
		lower := refusal(err).waitMax
		if lower == 0 || lower >= most {
			return a, err
		}
		s.waitMax.Store(int64(lower))
	}
}

// askToWait sends r as one long poll of a wait that may last up to most.
func (q *acquisition) askToWait(
	e *exchange, conn *connection, r request, most time.Duration,
) (answer, error) {
	rest := most
	if q.wait < endless {
		// Round up, and never send 0, which would leave the waiter from an earlier poll in the
		// queue.
		rest = min(max(q.deadline-now(), 0)+time.Millisecond, most)
	}

	r.WaitMs = rest.Milliseconds()
	// The next poll must arrive before the wait expires.
	r.AnswerMs = min(longPollInterval, most/2).Milliseconds()
	return q.ask(e, conn, min(rest, longPollInterval)+e.attemptTimeout, r)
}

// ask sends r. For a periodic job, it adds the schedule with the time that has elapsed by now.
func (q *acquisition) ask(
	e *exchange, conn *connection, limit time.Duration, r request,
) (answer, error) {
	r.Schedule = q.run.field()
	return e.ask(conn, limit, r)
}

// mayHaveRun reports whether a failed attempt may still have been executed.
func mayHaveRun(err error) bool {
	refused := refusal(err)
	return err != nil && !errors.As(err, new(unsentError)) && refused.Unwrap() == nil
}

// newRequestID includes the clock, because machines that are restored from one snapshot can draw
// the same random numbers.
func newRequestID() string {
	var id [19]byte
	rand.Read(id[:11])
	binary.BigEndian.PutUint64(id[11:], uint64(time.Now().UnixNano()))
	return base64.RawURLEncoding.EncodeToString(id[:])
}
