package raftlock

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	waitMax      = 10 * time.Minute // the most that one request may ask for
	waitPart     = 3 * time.Second  // a server answers a wait so often; it keeps the place for 10 s
	noPartsPause = time.Minute      // then a server that refused parts may have been upgraded
	// burstMax is how many tries are under way. Thousands at once would time out, be repeated, and leave the servers
	// no time for renewals.
	burstMax = 128
)

// errAgain says that a request came to nothing, and that a new one may succeed.
var errAgain = errors.New("retry with a new request ID")

// lowerWaitMax matches the refusal of a cluster whose limit wait_ms_max was lowered. With 0, nobody can wait.
var lowerWaitMax = regexp.MustCompile(`wait_ms.* at most ([1-9]\d{0,5}) `)

// acquisition is one call's way to its leases.
type acquisition struct {
	*Client
	terms
	deadline time.Duration
}

// acquire returns a fresh lease for each name, or leaves nothing behind.
func (c *Client) acquire(ctx context.Context, t terms, began time.Duration) ([]*lease, error) {
	q := &acquisition{c, t, began + t.wait}
	c.cluster.awaitAddress(ctx)
	if t.wait < endless {
		limit := c.cluster.connectTimeout
		if t.wait > 0 {
			limit = max(limit, q.deadline-now()+attemptLimit)
		}
		var cancel context.CancelFunc
		ctx, cancel = withPatience(ctx, limit)
		defer cancel()
	}
	c.releases.await(ctx, t.names)
	first := slices.Min(t.names) // callers with the same names meet in one queue
	for round := time.Duration(1); ; round++ {
		leases, err := q.takeAll(ctx, first)
		if err == nil {
			return leases, nil
		}
		if len(leases) > 0 {
			for _, l := range leases {
				l.token = 0 // if the lease has expired, another attempt may have been granted under a new token
			}
			select {
			case <-c.cleanUp(func(ctx context.Context) { c.unlockAll(ctx, leases, 0) }):
			case <-ctx.Done():
			}
		}
		var busy *BusyError
		if errors.As(err, &busy) && busy.kind == ErrNotAcquired && now() < q.deadline {
			first = busy.Name
		} else if q.candidate != nil && isOutOfCapacity(err) && now() < q.deadline {
			q.candidate.pause(ctx, first, err, q.deadline-now())
			continue
		} else if err != errAgain {
			return nil, err
		}
		sleep(ctx, jitter(min(pauseMin*round, pauseMax)))
	}
}

// takeAll waits for the first name, and only tries the others: who waits while he holds can deadlock.
// With an error, it returns the leases that must be given back.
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
			return leases, failure // no wait for another name would help
		}
	}
	if err := cmp.Or(errs...); err != nil {
		return leases, err
	}
	return leases, q.confirm(ctx, leases)
}

// confirm renews new leases. After a late answer, nobody knows when a lease began. And of several names, all must
// have been held when the highest token was granted.
func (q *acquisition) confirm(ctx context.Context, leases []*lease) error {
	ctx, cancel := withPatience(ctx, q.ttl)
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

// take gets one name. Waits cannot be limited, because each needs its place in a queue. So in a burst a try comes first.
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
	case <-ctx.Done(): // request sends nothing then, and says why
	}
	return q.request(ctx, name, false)
}

// request asks for one name, under one request id.
func (q *acquisition) request(ctx context.Context, name string, waits bool) (*lease, error) {
	l := q.newLease(name, rand.Text())
	e := q.cluster.newExchange(ctx, "Lock")
	defer e.close()
	var mayBeKnown bool    // the cluster may have a place or a grant for this id
	var strayedFrom string // the client's cluster when a foreign server got this id
	attempt := func(conn *connection) (answer, error) {
		home := q.cluster.identity()
		a, err := q.askForLock(e, conn, l, waits)
		mayBeKnown = mayBeKnown || a.Queued || a.Success || mayHaveRun(err)
		if errors.Is(err, errForeign) {
			strayedFrom = cmp.Or(strayedFrom, home, q.cluster.identity())
			giveUp := request{Name: name, Owner: q.owner, ID: l.id}
			conn.use() // behind a load balancer, another connection may lead to another cluster
			q.cleanUp(func(ctx context.Context) {
				defer conn.leave()
				q.cluster.call(ctx, conn, attemptLimit, "Unlock", giveUp)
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
		err = errAgain // that cluster is ours now, and the Unlock that is on its way there would end this grant
	case refusal(err).Reason == "REQUEST_ID_FINISHED":
		err = errAgain
	case err != nil:
	case a.Success:
		l.token, l.version = a.Token, a.LeaseVersion
		l.countFrom(a.sent, l.ttl)
		e.keptToken.Store(a.Token)
		return l, nil
	case a.Done:
		err = &BusyError{Name: name, Holder: a.Holder, kind: ErrDone, sinceLastRun: time.Duration(a.LastRunMs) * time.Millisecond}
	default:
		mayBeKnown = mayBeKnown || waits // it may have been granted and revoked
		err = NewBusyError(name, a.Holder)
	}
	if mayBeKnown {
		e.isGivenUp.Store(true)
		q.cleanUp(func(ctx context.Context) { q.unlock(ctx, l, 0) })
	}
	return nil, err
}

// askForLock makes one attempt, which is a part of the wait if the server can do that.
func (q *acquisition) askForLock(e *exchange, conn *connection, l *lease, waits bool) (answer, error) {
	r := request{
		Name: l.name, Owner: q.owner, ID: l.id, TTLMs: (l.ttl + l.delay).Milliseconds(),
		Mode: q.mode(), Permits: q.permits, Capacity: q.capacity, Metadata: q.metadata,
	}
	if !waits {
		return q.ask(e, conn, e.attemptLimit, r)
	}
	s := conn.server
	for {
		most := cmp.Or(time.Duration(s.waitMax.Load()), waitMax)
		a, err := q.askToWait(e, conn, r, most)
		lower := allowedWait(err)
		if lower == 0 || lower >= most {
			return a, err
		}
		s.waitMax.Store(int64(lower))
	}
}

// allowedWait returns the limit that err names, or 0.
func allowedWait(err error) time.Duration {
	if err == nil {
		return 0
	}
	words := lowerWaitMax.FindStringSubmatch(refusal(err).Message)
	if words == nil {
		return 0
	}
	ms, _ := strconv.Atoi(words[1]) // six digits at most
	return time.Duration(ms) * time.Millisecond
}

func (q *acquisition) askToWait(e *exchange, conn *connection, r request, most time.Duration) (answer, error) {
	s, rest := conn.server, most
	if q.wait < endless {
		// Rounded up, and never 0: that would leave an earlier part in the queue.
		rest = min(max(q.deadline-now(), 0)+time.Millisecond, most)
	}
	r.WaitMs = rest.Milliseconds()
	if hasPassed(&s.noPartsUntil) {
		part := r
		part.AnswerMs = min(waitPart, most/2).Milliseconds() // the next part must come before the wait ends
		a, err := q.ask(e, conn, min(rest, waitPart)+e.attemptLimit, part)
		if !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), "answerMs") {
			return a, err
		}
		s.noPartsUntil.Store(int64(now() + noPartsPause))
	}
	return q.ask(e, conn, rest+e.attemptLimit, r)
}

// ask sends r with the current schedule, if there is one, and again without it if the server does not know the field.
func (q *acquisition) ask(e *exchange, conn *connection, limit time.Duration, r request) (answer, error) {
	r.Schedule = q.run.field()
	a, err := e.ask(conn, limit, r)
	if r.Schedule == nil || !isUnknownSchedule(err) {
		return a, err
	}
	q.run.isUnsupported, r.Schedule = true, nil
	return e.ask(conn, limit, r)
}

// mayHaveRun reports whether an attempt failed so that its outcome is unknown.
func mayHaveRun(err error) bool {
	refused := refusal(err)
	return err != nil && !errors.As(err, new(unsentError)) && refused.Unwrap() == nil
}
