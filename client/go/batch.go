package raftlock

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	batchOperationsMax = 256      // the servers' limit
	batchBytesMax      = 60 << 10 // servers accept 64 KiB
	// A Batch call is "fresh" while it is younger than freshLimit and has no result. Operations are
	// queued only while freshMax calls are fresh. So a single operation is sent immediately, and a
	// call that waits for a lock delays other operations by at most freshLimit.
	freshMax   = 2
	freshLimit = 2 * time.Millisecond
	// noBatchPause is how long to avoid Batch behind a proxy that blocks it; the proxy may be
	// reconfigured.
	noBatchPause = time.Minute
)

// batcher packs the operations of one method on one connection into Batch calls. Methods never
// share a call, so that a buffering proxy cannot hold a renewal or a release behind a wait.
type batcher struct {
	cluster *cluster
	conn    *connection
	method  string
	prefix  string // the JSON that precedes each operation

	mu           sync.Mutex
	queue        []*operation
	freshUntil   [freshMax]time.Duration
	isCollecting bool // a goroutine is about to take the queue
	isTimerSet   bool
}

// batchLine is a line of the response. Fields with default values may be missing.
type batchLine struct {
	Results []batchResult `json:"results"`
	Error   *wireError    `json:"error"`
}

type batchResult struct {
	Index  uint32  `json:"index"`
	Lock   *answer `json:"lock"`
	Unlock *answer `json:"unlock"`
	Renew  *answer `json:"renew"`
	Error  *struct {
		Code, Message, Reason string
		RetryAfterMs          uint64 `json:"retryAfterMs,string"`
		Metadata              errorMetadata
	} `json:"error"`
}

func (c *cluster) newBatchers(conn *connection) map[string]*batcher {
	all := map[string]*batcher{}
	for _, method := range []string{"Lock", "Renew", "Unlock"} {
		all[method] = &batcher{
			cluster: c,
			conn:    conn,
			method:  method,
			prefix:  `{"` + strings.ToLower(method) + `":`,
		}
	}
	return all
}

func (b *batcher) submit(op *operation) {
	op.encoded = op.marshal()
	b.mu.Lock()
	defer b.mu.Unlock()
	b.queue = append(b.queue, op)
	b.dispatch()
}

// dispatch starts a call for the queue, now or when a call stops being fresh. The caller must hold
// b.mu.
func (b *batcher) dispatch() {
	if len(b.queue) == 0 || b.isCollecting {
		return
	}
	oldest := slices.Min(b.freshUntil[:])
	if oldest != 0 && b.isTimerSet {
		return
	}
	at := awake()
	if at >= oldest {
		place := slices.Index(b.freshUntil[:], oldest)
		b.freshUntil[place], b.isCollecting = at+freshLimit, true
		go b.collect(place, at+freshLimit)
		return
	}
	b.isTimerSet = true
	time.AfterFunc(oldest-at, func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.isTimerSet = false
		b.dispatch()
	})
}

// collect sends all queued operations. Its call occupies freshUntil[place] until it gets a response
// or stops being fresh.
func (b *batcher) collect(place int, until time.Duration) {
	runtime.Gosched() // lets the callers that were woken by the same response join this call
	b.mu.Lock()
	ops := b.queue
	b.queue, b.isCollecting = nil, false
	b.mu.Unlock()
	responded := sync.OnceFunc(func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		if b.freshUntil[place] == until {
			b.freshUntil[place] = 0
			b.dispatch()
		}
	})
	for count := b.thatFit(ops); count < len(ops); count = b.thatFit(ops) {
		go b.send(ops[:count:count], responded)
		ops = ops[count:]
	}
	b.send(ops, responded)
}

// thatFit returns how many of ops go into one call, which is at least one.
func (b *batcher) thatFit(ops []*operation) int {
	size := len(`{"operations":[]}`)
	for i, op := range ops {
		if size += len(b.prefix) + len(op.encoded) + len("},"); i == batchOperationsMax || i > 0 && size > batchBytesMax {
			return i
		}
	}
	return len(ops)
}

// send makes one call, and settles all of ops or resends them as unary calls.
func (b *batcher) send(ops []*operation, responded func()) {
	f, ops := newFlight(ops)
	defer f.cancel()
	if len(ops) == 0 {
		responded()
		return
	}
	body, status, err := b.cluster.sendJSON(f.ctx, b.conn, "Batch", b.encode(ops))
	responded() // the headers arrive with the first results
	if err == nil {
		err = b.receive(f, body, ops)
		body.Close()
	}
	isBlocked := isBatchBlocked(status, err)
	if isBlocked {
		b.conn.noBatchUntil.Store(int64(now() + noBatchPause))
	}
	// One operation that cannot be parsed fails the whole call, before anything is executed. It
	// must not fail its neighbors.
	resends := isBlocked || status == http.StatusRequestEntityTooLarge ||
		refusal(err).Code == "invalid_argument"
	for _, op := range ops {
		switch {
		case op == nil:
		case resends:
			go op.sendUnary()
		default:
			op.settle(answer{}, err)
		}
	}
}

func (b *batcher) encode(ops []*operation) []byte {
	content := make([]byte, 0, min(batchBytesMax, 32+len(ops)*(len(ops[0].encoded)+32)))
	content = append(content, `{"operations":[`...)
	for _, op := range ops {
		content = append(append(append(content, b.prefix...), op.encoded...), "},"...)
	}
	return append(content[:len(content)-1], "]}"...)
}

// isBatchBlocked reports whether a proxy has rejected Batch as an unknown path or method.
func isBatchBlocked(status int, err error) bool {
	code := refusal(err).Code
	isForbidden := code == "" &&
		(status == http.StatusForbidden || status == http.StatusMethodNotAllowed)
	return isForbidden || status == http.StatusNotFound || code == "unimplemented"
}

// receive settles operations as their results arrive, and replaces them with nil in ops. It returns
// the error for the remaining operations. Their outcome is unknown, so that error is never a
// [ServerError].
func (b *batcher) receive(f *flight, body io.Reader, ops []*operation) error {
	unanswered := len(ops)
	lines := bufio.NewScanner(body)
	lines.Buffer(make([]byte, 256*len(ops)), answerBytesMax)
	// A complete response is read to its end, because closing it earlier would reset the stream.
	for (unanswered == 0 || f.wanted.Load() > 0) && lines.Scan() {
		var line batchLine
		if err := line.unmarshal(lines.Bytes()); err != nil {
			return err
		}
		for _, result := range line.Results {
			if result.Index >= uint32(len(ops)) || ops[result.Index] == nil || !b.deliver(ops[result.Index], result) {
				return fmt.Errorf(
					"%w: unexpected result for operation %d of a batch",
					errNotRaftLock,
					result.Index,
				)
			}
			ops[result.Index] = nil
			unanswered--
		}
		if line.Error != nil {
			return fmt.Errorf("batch interrupted: %s: %s", line.Error.Code, line.Error.Message)
		}
	}
	if f.ctx.Err() != nil {
		return errSilent
	}
	return cmp.Or(lines.Err(), io.ErrUnexpectedEOF)
}

// deliver settles op with result. It returns false if result is for a different method.
func (b *batcher) deliver(op *operation, result batchResult) bool {
	if e := result.Error; e != nil {
		delayMs := min(e.RetryAfterMs, uint64(retryDelayMax.Milliseconds()))
		op.settle(answer{}, &ServerError{
			Code:       e.Code,
			Reason:     e.Reason,
			Message:    e.Message,
			retryDelay: time.Duration(delayMs) * time.Millisecond,
			waitMax:    e.Metadata.waitMax(),
		})
		return true
	}
	a := result.Lock
	switch b.method {
	case "Renew":
		a = result.Renew
	case "Unlock":
		a = result.Unlock
	}
	if a == nil {
		return false
	}
	if !op.settle(*a, nil) && a.Success && op.exchange.isOrphan(a.Token) {
		// Release a grant that arrived too late to be used. The caller's own Unlock, if there is
		// one, may have failed or may have been for an earlier grant.
		release := request{Name: op.Name, Owner: op.Owner, ID: op.ID, Token: a.Token}
		b.conn.use()
		go func() {
			defer b.conn.endUse()
			b.cluster.call(context.Background(), b.conn, attemptTimeout, "Unlock", release)
		}()
	}
	return true
}
