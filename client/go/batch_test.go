package raftlock

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// outcome is the result of one caller's Lock.
type outcome struct {
	lock *Lock
	err  error
}

// caller returns a function that starts a Lock call in the background.
func caller(ctx context.Context, client *Client, name string, options ...Option) func() <-chan outcome {
	return func() <-chan outcome {
		result := make(chan outcome, 1)
		go func() { lock, err := client.Lock(ctx, name, options...); result <- outcome{lock, err} }()
		return result
	}
}

// inOneBatch queues the callers' first operations in order, and then sends them in one Batch call.
func inOneBatch(t *testing.T, client *Client, callers ...func() <-chan outcome) (results []<-chan outcome) {
	conn, err := client.cluster.connect(t.Context(), calls, 0)
	wantError(t, err, nil)
	defer conn.endUse()
	b := conn.batchers["Lock"]
	b.isCollecting = true
	for i, start := range callers {
		results = append(results, start())
		eventually(t, func() bool { b.mu.Lock(); defer b.mu.Unlock(); return len(b.queue) > i })
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.isCollecting = false
	b.dispatch()
	return results
}

func lockInOneBatch(t *testing.T, client *Client, names ...string) []<-chan outcome {
	var callers []func() <-chan outcome
	for _, name := range names {
		callers = append(callers, caller(t.Context(), client, name))
	}
	return inOneBatch(t, client, callers...)
}

func wantToken(t *testing.T, result <-chan outcome, token uint64) {
	t.Helper()
	o := next(t, result)
	wantError(t, o.err, nil)
	want(t, o.lock.Token(), token)
}

func grant(token int, remaining time.Duration) string {
	return fmt.Sprintf(`{"success":true,"fencingToken":"%d","remainingMs":"%d"}`, token, remaining.Milliseconds())
}

func status(code int, body string) func(call) string {
	return func(c call) string { c.writer.WriteHeader(code); return body }
}

func TestBurstSharesCallsOfOneMethodWithinTheLimits(t *testing.T) {
	for _, metadata := range []string{"", strings.Repeat("\x01", 4000)} {
		var batches, operations atomic.Int32
		client := connect(t, serve(t, script{"Batch": func(c call) string {
			batches.Add(1)
			operations.Add(int32(len(c.Operations)))
			if len(c.Operations) > batchOperationsMax || c.http.ContentLength > batchBytesMax {
				t.Errorf("a call has %d operations and %d bytes", len(c.Operations), c.http.ContentLength)
			}
			for _, operation := range c.Operations {
				for kind := range c.Operations[0] {
					if _, has := operation[kind]; !has {
						t.Errorf("a call mixes %s with %v", kind, operation)
					}
				}
			}
			return c.split()
		}}))
		work := func(i int) error { return client.Do(t.Context(), fmt.Sprint(i), noWork, Metadata("k", metadata)) }
		wantError(t, errors.Join(together(100, work)...), nil)
		want(t, batches.Load() < operations.Load(), true)
	}
	ops := make([]*operation, 300)
	for i := range ops {
		ops[i] = new(operation)
	}
	want(t, new(batcher).thatFit(ops), 256)
}

func TestResultsArriveOutOfOrderInPiecesAndWithoutDefaults(t *testing.T) {
	t.Parallel()
	proceed := make(chan struct{})
	f := serve(t, script{"Batch": inTurn(func(c call) string {
		c.flush(`{"results":[{"index":2,"lock":` + grant(2, time.Hour) + `},{"index":1,"lock":{}}]}` + "\n" + `{"results":[{"lo`)
		<-proceed
		return `ck":` + grant(7, time.Hour) + "}]}\n"
	}, call.split)})
	results := lockInOneBatch(t, connect(t, f), "a", "b", "c")
	wantToken(t, results[2], 2)
	want(t, next(t, f.seen["Unlock"]).Name, "b") // b was not granted, so its caller cleans up and retries
	wantToken(t, results[1], math.MaxUint64)
	close(proceed)
	wantToken(t, results[0], 7)
}

func TestErrorOfOneOperationSparesItsNeighbor(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Lock": func(c call) string {
		if c.Name == "a" {
			return full("QUEUE_FULL")(c)
		}
		return granted
	}})
	results := lockInOneBatch(t, connect(t, f), "a", "b")
	want(t, refusal(next(t, results[0]).err), ServerError{Code: "resource_exhausted", Reason: "QUEUE_FULL", Message: "no room"})
	wantToken(t, results[1], math.MaxUint64)
}

func TestBrokenCallRetriesOnlyTheUnansweredOperations(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(call) string{
		"reset":         drop,
		"early end":     say(""),
		"half a line":   say(`{"results":[{"index":1,"lock":{"success":true`),
		"error":         say(`{"error":{"code":"resource_exhausted"}}` + "\n"),
		"unknown index": say(`{"results":[{"index":2,"lock":{}}]}` + "\n"),
		"second result": say(`{"results":[{"lock":{}}]}` + "\n"),
		"wrong method":  say(`{"results":[{"index":1,"renew":{"success":true}}]}` + "\n"),
	} {
		t.Run(name, func(t *testing.T) {
			proceed := make(chan struct{})
			f := serve(t, script{"Batch": inTurn(func(c call) string {
				c.flush(`{"results":[{"lock":` + grant(7, time.Hour) + "}]}\n")
				<-proceed
				return end(c)
			}, call.split)})
			results := lockInOneBatch(t, connect(t, f), "a", "b")
			wantToken(t, results[0], 7)
			close(proceed)
			wantToken(t, results[1], math.MaxUint64)
			want(t, next(t, f.seen["Lock"]).ID, next(t, f.seen["Batch"]).Operations[1]["lock"].ID)
			want(t, len(f.seen["Lock"]), 0)
		})
	}
}

func TestProxyThatBlocksBatchGetsUnaryCallsForAMinute(t *testing.T) {
	t.Parallel()
	for _, rejection := range []func(call) string{
		status(http.StatusNotFound, `{"code":"unimplemented"}`),
		status(http.StatusForbidden, "<html>"),
		status(http.StatusMethodNotAllowed, ""),
	} {
		f := serve(t, script{"Batch": rejection, "Lock": say(grant(1, 0))})
		client := connect(t, f)
		for range 2 {
			want(t, mustLock(t, client).leases[0].length, 30*time.Second)
		}
		want(t, len(f.seen["Batch"]), 1)
		client.cluster.current.links[calls].primary.noBatchUntil.Add(-int64(time.Minute))
		wantError(t, mustLock(t, client).Check(), nil)
		want(t, len(f.seen["Batch"]), 2)
	}
	denied := serve(t, script{"Batch": status(http.StatusForbidden, `{"code":"permission_denied"}`)})
	_, err := connect(t, denied).Lock(t.Context(), "a")
	wantError(t, err, ErrDenied)
}

func TestOperationThatCannotBeParsedFailsAlone(t *testing.T) {
	t.Parallel()
	unparsed := refuse("invalid_argument", "", "capacity is out of range", "")
	f := serve(t, script{"Batch": inTurn(unparsed, call.split), "Lock": func(c call) string {
		if c.Name == "a" {
			return unparsed(c)
		}
		return granted
	}})
	results := lockInOneBatch(t, connect(t, f), "a", "b")
	wantError(t, next(t, results[0]).err, ErrInvalid, "capacity")
	wantToken(t, results[1], math.MaxUint64)
}

func TestCancellationLeavesNeighborsWaitingAndALateGrantIsReleased(t *testing.T) {
	t.Parallel()
	proceed := map[string]chan struct{}{"a": make(chan struct{}), "b": make(chan struct{}), "c": nil}
	f := serve(t, script{"Lock": func(c call) string {
		select {
		case <-proceed[c.Name]:
		case <-c.http.Context().Done():
		}
		return grant(7, time.Hour)
	}})
	client := connect(t, f)
	ctx, cancel := context.WithCancel(t.Context())
	results := inOneBatch(t, client, caller(ctx, client, "a"), caller(t.Context(), client, "b"), caller(ctx, client, "c"))
	batch := next(t, f.seen["Batch"])
	cancel()
	for _, i := range []int{0, 2} {
		wantError(t, next(t, results[i]).err, context.Canceled)
		want(t, next(t, f.seen["Unlock"]).Token, 0)
	}
	conn := client.cluster.current.links[calls].primary
	eventually(t, func() bool { conn.guard.Lock(); defer conn.guard.Unlock(); return len(conn.pending) == 1 })
	close(proceed["a"])
	release := next(t, f.seen["Unlock"])
	want(t, [2]any{release.ID, release.Token}, [2]any{batch.Operations[0]["lock"].ID, uint64(7)})
	want(t, batch.http.Context().Err(), nil)
	close(proceed["b"])
	wantToken(t, results[1], 7)
	select {
	case <-batch.http.Context().Done():
	case <-within(t, lateLimit).Done():
		t.Fatal("the call stays open although nobody wants its last operation")
	}
}

func TestStaleAttemptIsReleasedOnlyIfItIsGrantedAgain(t *testing.T) {
	t.Parallel()
	for _, token := range []int{7, 8} {
		proceed := make(chan struct{})
		f := serve(t, script{"Batch": inTurn(func(c call) string {
			<-proceed
			return `{"results":[{"lock":` + grant(token, time.Hour) + `},{"index":1,"lock":` + grant(1, time.Hour) + "}]}\n"
		}, call.split), "Lock": say(grant(7, time.Hour))})
		client := connect(t, f)
		client.cluster.attemptTimeout = callTimeout
		// The attempt for a times out and is retried, while the wait for b keeps the Batch call open.
		results := inOneBatch(t, client, caller(t.Context(), client, "a", Wait(0)), caller(t.Context(), client, "b"))
		conn := client.cluster.current.links[calls].primary
		wantToken(t, results[0], 7)
		eventually(t, func() bool { conn.guard.Lock(); defer conn.guard.Unlock(); return len(conn.pending) <= 1 })
		close(proceed)
		wantError(t, next(t, results[1]).err, nil)
		if token == 8 {
			want(t, next(t, f.seen["Unlock"]).Token, 8)
		}
		eventually(t, func() bool { conn.mu.Lock(); defer conn.mu.Unlock(); return conn.users == 0 })
		want(t, len(f.seen["Unlock"]), 0)
	}
}

func TestRenewalsThatFallDueTogetherHaveOneTime(t *testing.T) {
	t.Parallel()
	for ttl, grain := range map[time.Duration]time.Duration{3 * time.Second: 30 * time.Millisecond, time.Minute: 50 * time.Millisecond} {
		for _, offset := range []time.Duration{0, grain - 1, grain} {
			l := lease{ttl: ttl}
			l.countFrom(ttl*2/3+offset, ttl)
			want(t, l.renewAt(), ttl+offset/grain*grain)
		}
	}
}
