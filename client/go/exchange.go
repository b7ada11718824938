package raftlock

// This file keeps the slow attempts of a request open during a failover, and accepts their late
// responses.

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// lateLimit is how long an attempt stays open after the next one has started. It bounds the open
// attempts.
const lateLimit = 8 * time.Second

// timers saves each attempt the allocation of a timer and its channel.
var timers = sync.Pool{New: func() any { return time.NewTimer(endless) }}

// exchange manages the attempts of one Lock, Renew, Annotate or Unlock request. A slow attempt
// stays open while the next one runs, because its response is still useful, and because canceling
// the Lock call that reached the leader last would give up the queue position or the grant. Once
// any attempt has returned a grant, canceling the others has no effect.
type exchange struct {
	*cluster
	method string
	search context.Context // canceled when first is set, or when the exchange is closed
	close  context.CancelFunc
	first  atomic.Pointer[answer] // the first response from a slow attempt that settles the request

	waitEnd time.Duration // when a Lock request stops waiting; 0 if the request does not wait
	// An update is sent as a unary call that takes no slot, so that it cannot delay renewals.
	isUpdate bool
	// isGivenUp means that the Lock request has failed, so a grant that still arrives must be
	// released.
	isGivenUp atomic.Bool
	keptToken atomic.Uint64 // the fencing token that the Lock request returned, or 0
}

// isOrphan reports whether a grant that arrives for a withdrawn attempt would go unused. A fencing
// token above keptToken means that the original hold has ended on the servers, and that a stale
// attempt has acquired the lock again.
func (e *exchange) isOrphan(token uint64) bool {
	kept := e.keptToken.Load()
	return e.isGivenUp.Load() || kept != 0 && token > kept
}

// newExchange begins an exchange, which the caller must close.
func (c *cluster) newExchange(ctx context.Context, method string) *exchange {
	e := &exchange{cluster: c, method: method}
	e.search, e.close = context.WithCancel(ctx)
	return e
}

// run retries attempt until it returns a response, or until a response to an earlier attempt
// settles the request.
func (e *exchange) run(
	longestPause time.Duration, attempt func(*connection) (answer, error),
) (a answer, _ error) {
	over := upkeep
	if e.method == "Lock" {
		over = calls
	}
	err := e.retry(e.search, over, longestPause, func(conn *connection) (err error) {
		a, err = attempt(conn)
		return err
	})
	if first := e.first.Load(); first != nil {
		return *first, nil
	}
	return a, err
}

// ask starts an attempt, and waits for its outcome until limit has passed or a probe of conn has
// failed.
func (e *exchange) ask(conn *connection, limit time.Duration, r request) (answer, error) {
	timer := timers.Get().(*time.Timer)
	timer.Reset(limit)
	defer func() {
		// With GODEBUG=asynctimerchan=1, a stale tick would end the next attempt.
		if timer.Stop() && len(timer.C) == 0 {
			timers.Put(timer)
		}
	}()
	distrusted := conn.trust().Done()
	if slots := conn.slots[e.method]; slots != nil && !e.isUpdate && !tryFill(slots) {
		select {
		case slots <- struct{}{}:
		case <-timer.C:
			return answer{}, unsentError{errSilent}
		case <-distrusted:
			return answer{}, unsentError{errSilent}
		case <-e.search.Done():
			return answer{}, unsentError{errSilent}
		}
		// The wait for a slot does not count, or a burst of requests would time out right after
		// being sent.
		timer.Reset(limit)
	}
	op := e.start(conn, limit+lateLimit, r)
	select {
	case <-op.done:
		return op.answer, op.err
	case <-distrusted:
	case <-timer.C:
	case <-e.search.Done():
	}
	go e.awaitLate(op)
	return answer{}, errSilent
}

func tryFill(slots chan<- struct{}) bool {
	select {
	case slots <- struct{}{}:
		return true
	default:
		return false
	}
}

// awaitLate keeps an attempt open until the exchange is closed.
func (e *exchange) awaitLate(op *operation) {
	select {
	case <-op.done:
	case <-e.search.Done():
		op.withdraw()
		return
	}
	// A late rejection settles neither an Unlock, which a later attempt may have executed, nor a
	// running wait, which would lose its queue position. After a denied Lock, the caller releases
	// whatever a later attempt has acquired.
	isRejection := !op.answer.Success && !op.answer.Done
	settles := !isRejection || e.method != "Unlock" && now() >= e.waitEnd
	if op.err == nil && settles && e.first.CompareAndSwap(nil, &op.answer) {
		e.close()
	}
}
