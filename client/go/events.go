package raftlock

import (
	"bytes"
	"cmp"
	"context"
	"log/slog"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// queuedEventsMax bounds memory use when the hook or logger blocks. It is enough for a busy
	// client to lose all of its locks.
	queuedEventsMax = 65536
	// droppedInterval is how long dropped events are counted before they are logged.
	droppedInterval = time.Second
)

// EventKind says what an [Event] reports. Its values are suitable as metric labels. Later releases
// may add kinds, so a switch needs a default branch.
type EventKind string

// The kinds of events. Each hold has one EventAcquired, followed by exactly one EventReleased or
// EventLost.
const (
	// EventAcquired reports an acquisition, with Names, Token and Waited.
	EventAcquired EventKind = "acquired"
	// EventFailed reports a call that failed to acquire its locks, with Names, Waited and Failure.
	// Each such call reports one, however often it has retried. A skipped job reports none, and
	// neither does a wait that is ended by [Client.Close] or by its context, even by a deadline.
	EventFailed EventKind = "failed"
	// EventReleased reports a release or a done mark, with Names, Token and Held.
	EventReleased EventKind = "released"
	// EventLost reports a loss, with Names, Token, Held, Cause and Err.
	EventLost EventKind = "lost"
	// EventSkipped reports that [Client.Once] or [Client.Every] found the job done or not due, with
	// Names.
	EventSkipped EventKind = "skipped"
	// EventFailover reports that the server in use has failed, with Endpoint and Err.
	EventFailover EventKind = "failover"
)

// Event is something that happened in a client. Kind determines which fields are set.
type Event struct {
	Kind     EventKind
	Names    []string      // the lock names
	Token    uint64        // the fencing token
	Waited   time.Duration // how long the acquisition took to succeed or fail
	Held     time.Duration // how long the lock was held
	Cause    LossCause
	Endpoint string // the server that failed, as host:port
	Err      error  // why the lock was lost or the server failed
	Failure  FailureKind
}

// Hook receives a client's events in order, on a separate goroutine. A slow hook never delays a
// lock operation, but events are dropped while 65,536 are queued. A panic is logged and otherwise
// ignored.
type Hook interface{ OnEvent(Event) }

// HookFunc returns a [Hook] that calls onEvent.
func HookFunc(onEvent func(Event)) Hook { return &funcHook{onEvent} }

// funcHook is used through a pointer, because comparing a Config that contained a function would
// panic.
type funcHook struct{ onEvent func(Event) }

func (h *funcHook) OnEvent(e Event) { h.onEvent(e) }

// reporter passes events to the hook and to the logger. Each has its own queue, so neither waits
// for the other.
type reporter struct {
	configured *slog.Logger // may be nil
	hook       *eventQueue  // nil without a hook
	log        *eventQueue
	dropped    atomic.Int64 // the events dropped since the last warning
}

func newReporter(config Config) *reporter {
	r := &reporter{configured: config.Logger}
	r.log = &eventQueue{deliver: r.write}
	if config.Hook != nil {
		r.hook = &eventQueue{deliver: func(e Event) { r.callHook(config.Hook, e) }}
	}
	return r
}

func (r *reporter) logger() *slog.Logger { return cmp.Or(r.configured, slog.Default()) }

// isVerbose reports whether routine events are logged. It calls the logger, so the caller must hold
// no mutex.
func (r *reporter) isVerbose() bool {
	return r.logger().Enabled(context.Background(), slog.LevelDebug)
}

// report never blocks, and calls none of the application's code.
func (r *reporter) report(e Event, isLogged bool) {
	if r.hook != nil && !r.hook.post(e) {
		r.countDropped()
	}
	if isLogged && !r.log.post(e) {
		r.countDropped()
	}
}

func (r *reporter) countDropped() {
	if r.dropped.Add(1) == 1 {
		time.AfterFunc(droppedInterval, r.logDropped)
	}
}

func (r *reporter) logDropped() {
	count := r.dropped.Load()
	r.logger().Warn(
		"raftlock: dropped events because the hook or the logger is too slow", "count", count,
	)
	if r.dropped.Add(-count) > 0 {
		time.AfterFunc(droppedInterval, r.logDropped)
	}
}

func (r *reporter) callHook(hook Hook, e Event) {
	defer func() {
		if value := recover(); value != nil {
			r.logger().Warn(
				"raftlock: the event hook panicked", "event", string(e.Kind), "panic", value,
			)
		}
	}()
	e.Names = slices.Clone(e.Names)
	hook.OnEvent(e)
}

func (r *reporter) write(e Event) {
	switch log, name := r.logger(), strings.Join(e.Names, ","); e.Kind {
	case EventAcquired:
		log.Debug("raftlock: lock acquired", "lock", name, "token", e.Token, "waited", e.Waited)
	case EventFailed:
		log.Debug("raftlock: lock not acquired",
			"lock", name, "failure", string(e.Failure), "waited", e.Waited)
	case EventReleased:
		log.Debug("raftlock: lock released", "lock", name, "token", e.Token, "held", e.Held)
	case EventLost:
		log.Warn("raftlock: lock lost",
			"lock", name, "token", e.Token, "held", e.Held,
			"cause", string(e.Cause), "error", e.Err.Error())
	case EventSkipped:
		log.Debug("raftlock: job skipped", "lock", name)
	case EventFailover:
		log.Info(
			"raftlock: server failed; failing over", "endpoint", e.Endpoint, "error", e.Err.Error(),
		)
	}
}

// flush waits up to limit for the queued events, unless it was called by the hook or the logger.
func (r *reporter) flush(limit time.Duration) {
	// Go has no other way to identify a goroutine.
	if bytes.Contains(debug.Stack(), []byte("raftlock.(*eventQueue).drain(")) {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	if r.hook != nil {
		r.hook.awaitIdle(ctx)
	}
	r.log.awaitIdle(ctx)
}

// eventQueue delivers events in order, on a goroutine that exists only while there are any.
type eventQueue struct {
	deliver func(Event)

	mu      sync.Mutex
	pending []Event
	idle    chan struct{} // closed when the goroutine exits; nil if there is none
}

// post queues e, and returns false if the queue is full.
func (q *eventQueue) post(e Event) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.pending) == queuedEventsMax {
		return false
	}
	q.pending = append(q.pending, e)
	if q.idle == nil {
		q.idle = make(chan struct{})
		go q.drain()
	}
	return true
}

func (q *eventQueue) drain() {
	isDrained := false
	defer func() {
		if !isDrained { // the hook has called runtime.Goexit, for example through t.Fatal
			go q.drain()
		}
	}()
	q.mu.Lock()
	for len(q.pending) > 0 {
		e := q.pending[0]
		q.pending = q.pending[1:]
		q.mu.Unlock()
		q.deliver(e)
		q.mu.Lock()
	}
	close(q.idle)
	q.pending = nil
	q.idle = nil
	isDrained = true
	q.mu.Unlock()
}

func (q *eventQueue) awaitIdle(ctx context.Context) {
	q.mu.Lock()
	idle := q.idle
	q.mu.Unlock()
	if idle != nil {
		select {
		case <-idle:
		case <-ctx.Done():
		}
	}
}
