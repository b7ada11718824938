package raftlock

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// operation is one attempt of an exchange on one connection. It is sent in a Batch call if
// possible, and otherwise in a unary call. Until it is settled (has its outcome), it keeps the
// connection open, is covered by health probes, and occupies one of the connection's slots if its
// method has a concurrency limit.
type operation struct {
	request
	exchange *exchange
	conn     *connection
	// sent is read before queueing, so that a lease is never overestimated; 0 for Unlock.
	sent    time.Duration
	limit   time.Duration // how long its call may stay open
	encoded []byte        // its JSON in a Batch
	served  func(bool)

	done   chan struct{} // closed when answer and err are set
	answer answer
	err    error

	mu        sync.Mutex
	isSettled bool
	flight    *flight // nil while it is queued
}

// flight is an HTTP call. It is canceled when the last operation that waits for it is withdrawn.
type flight struct {
	ctx    context.Context
	cancel context.CancelFunc
	wanted atomic.Int32 // operations that are not settled
}

// start sends r. If conn has slots for the method, the caller must have filled one, except for an
// update.
func (e *exchange) start(conn *connection, limit time.Duration, r request) *operation {
	op := &operation{request: r, exchange: e, conn: conn, limit: limit, done: make(chan struct{})}
	if e.method != "Unlock" {
		op.sent = now()
	}
	conn.use()
	op.served = e.expect(conn, &op.request)
	if !e.isUpdate && hasPassed(&conn.noBatchUntil) {
		conn.batchers[e.method].submit(op)
	} else {
		go op.sendUnary()
	}
	return op
}

func (op *operation) sendUnary() {
	f, aboard := newFlight([]*operation{op})
	defer f.cancel()
	if len(aboard) == 0 {
		return
	}
	var a answer
	body, err := op.exchange.send(f.ctx, op.conn, op.exchange.method, op.request)
	if err == nil {
		err = decode(body, &a)
	}
	op.settle(a, err)
}

// newFlight returns a call for those of ops that are not withdrawn yet. The caller must cancel it.
func newFlight(ops []*operation) (_ *flight, aboard []*operation) {
	var limit time.Duration
	for _, op := range ops {
		limit = max(limit, op.limit)
	}
	f := new(flight)
	f.ctx, f.cancel = context.WithTimeout(context.Background(), limit)
	// Count them up front, so that an early withdrawal does not cancel the call for the others.
	f.wanted.Store(int32(len(ops)))
	aboard = ops[:0]
	for _, op := range ops {
		op.mu.Lock()
		if op.isSettled {
			f.wanted.Add(-1)
		} else {
			op.flight = f
			aboard = append(aboard, op)
		}
		op.mu.Unlock()
	}
	if f.wanted.Load() == 0 {
		return f, nil
	}
	return f, aboard
}

// settle sets the outcome. It returns false if the operation was already settled.
func (op *operation) settle(a answer, err error) bool {
	op.mu.Lock()
	defer op.mu.Unlock()
	if op.isSettled {
		return false
	}
	op.isSettled = true
	if op.flight != nil {
		op.flight.wanted.Add(-1)
	}
	op.served(err == nil)
	if op.exchange.method != "Lock" && !op.exchange.isUpdate {
		<-op.conn.slots[op.exchange.method]
	}
	op.conn.endUse()
	a.sent = op.sent
	op.answer, op.err = a, err
	close(op.done)
	return true
}

// withdraw abandons the operation. In a Batch, the server may still execute it.
func (op *operation) withdraw() {
	// Once the operation is settled, its flight does not change.
	if op.settle(answer{}, errSilent) && op.flight != nil && op.flight.wanted.Load() == 0 {
		op.flight.cancel()
	}
}
