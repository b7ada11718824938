package raftlock

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

func TestLostAnswersAndLongPollsKeepTheRequestID(t *testing.T) {
	t.Parallel()
	one := serve(t, script{"Lock": drop})
	two := serve(t, script{"Lock": inTurn(say(`{"queued":true}`), say(granted))})
	lock := mustLock(t, connect(t, one, two), Wait(math.MaxInt64))
	want(t, lock.Token(), math.MaxUint64)
	id := next(t, one.seen["Lock"]).ID
	for range 2 {
		longPoll := next(t, two.seen["Lock"])
		want(t, [3]any{longPoll.ID, longPoll.WaitMs, longPoll.AnswerMs}, [3]any{id, int64(600_000), int64(3000)})
	}
}

func TestWaitLeavesAServerThatNeverCompletesTheHandshake(t *testing.T) {
	t.Parallel()
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	wantError(t, err, nil)
	defer silent.Close()
	client := configure(t, Config{Endpoints: silent.Addr().String() + "," + serve(t, nil).URL})
	mustLock(t, client)
}

func TestRateLimitIsWaitedOutAtTheSameServer(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Lock": inTurn(refuse("resource_exhausted", "RATE_LIMITED", "", "0.500s"), say(granted))})
	mustLock(t, connect(t, f, serve(t, nil)))
	first, second := next(t, f.seen["Lock"]), next(t, f.seen["Lock"])
	want(t, second.at.Sub(first.at) >= 500*time.Millisecond, true)
}

func TestBusyServerMovesOnlyThatCall(t *testing.T) {
	t.Parallel()
	one, two := serve(t, script{"Lock": refuse("unavailable", "QUEUE_BUSY", "", "")}), serve(t, nil)
	mustLock(t, connect(t, one, two)).Release()
	next(t, one.seen["Unlock"])
}

func TestRefusalsHaveKinds(t *testing.T) {
	t.Parallel()
	for code, kind := range map[string]error{"unauthenticated": ErrDenied, "resource_exhausted": ErrLimit, "invalid_argument": ErrInvalid} {
		_, err := connect(t, serve(t, script{"Lock": refuse(code, "", "because", "")})).Lock(t.Context(), "a")
		wantError(t, err, kind, "because")
	}
	_, err := connect(t, serve(t, script{"Lock": say(`{"holder":"ann"}`)})).TryLock(t.Context(), "a")
	wantError(t, err, ErrNotAcquired, "ann")
}

func TestCancelGivesThePlaceBackBeforeCloseReturns(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	f := serve(t, script{"Lock": func(c call) string { cancel(); return never(c) }})
	client := connect(t, f)
	_, err := client.Lock(ctx, "a")
	wantError(t, err, context.Canceled)
	client.Close()
	want(t, len(f.seen["Unlock"]) > 0, true)
	unlock := next(t, f.seen["Unlock"])
	want(t, unlock.ID, next(t, f.seen["Lock"]).ID)
	want(t, unlock.Token, 0)
}

func TestLateGrantThatIsGoneIsNotReturned(t *testing.T) {
	t.Parallel()
	f := serve(t, script{
		"Lock": inTurn(late(shortTTL/3+100*time.Millisecond, `{"success":true,"fencingToken":"1"}`), say(granted)),
		"Renew": func(c call) string {
			if c.Token == 1 {
				return `{}`
			}
			return success
		},
	})
	want(t, mustLock(t, connect(t, f), short).Token(), math.MaxUint64)
	want(t, next(t, f.seen["Lock"]).ID == next(t, f.seen["Lock"]).ID, false)
}

func TestSeveralNamesAreGivenBackBeforeTheOrderedRound(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Lock": inTurn(say(granted), say(`{}`), say(`{"success":true,"fencingToken":"8"}`), say(`{"success":true,"fencingToken":"9"}`))})
	lock := mustLock(t, connect(t, f), Also("b"))
	want(t, [4]uint64{lock.Token(), lock.TokenOf("a"), lock.TokenOf("b"), lock.TokenOf("c")}, [4]uint64{9, 8, 9, 0})
	want(t, len(f.seen["Renew"]) >= 2, true)
	released := next(t, f.seen["Unlock"]).at
	for i, name := range []string{"a", "b", "a", "b"} {
		c := next(t, f.seen["Lock"])
		want(t, [3]any{c.Name, c.WaitMs > 0, c.at.After(released)}, [3]any{name, i != 1, i >= 2})
	}
}

func TestGrantsOfStrangersDoNotCount(t *testing.T) {
	t.Parallel()
	const wrong = `{"success":true,"fencingToken":"1"}`
	ours := serve(t, script{"Lock": inTurn(refuse("unavailable", "NO_LEADER", "", ""), say(granted))})
	foreign, nameless := serve(t, script{"Lock": from("other", wrong), "probe": never}), serve(t, script{"Lock": from("", wrong), "probe": never})
	want(t, mustLock(t, connect(t, ours, foreign, nameless)).Token(), math.MaxUint64)
	want(t, next(t, foreign.seen["Unlock"]).ID, next(t, foreign.seen["Lock"]).ID)
}

func TestClusterChangesOnlyWithoutLocksAndWithANewRequestID(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Lock": inTurn(say(granted), from("new", granted)), "Unlock": from("new", success), "probe": from("new", success)})
	client := connect(t, f)
	old := mustLock(t, client)
	locks := make(chan *Lock)
	go func() { lock, _ := client.Lock(t.Context(), "b"); locks <- lock }()
	givenUp := next(t, f.seen["Unlock"]).ID
	want(t, client.cluster.identity(), "ours")
	old.Release()
	want(t, next(t, locks).leases[0].id == givenUp, false)
}

func TestEndlessWaitFailsIfNoServerWasEverReached(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Lock": from("", "<html>"), "probe": never})
	_, err := configure(t, Config{Endpoints: f.URL, ConnectTimeout: callTimeout}).Lock(t.Context(), "a")
	wantError(t, err, ErrUnavailable, f.Listener.Addr().String(), "not a RaftLock response")
}

func TestBurstSharesAConnectionAndNamesTheAddress(t *testing.T) {
	t.Parallel()
	f := serve(t, nil)
	client := configure(t, Config{Endpoints: f.URL})
	wantError(t, errors.Join(together(80, func(int) error { _, err := client.Get(t.Context(), "a"); return err })...), nil)
	want(t, f.sockets.Load() < 10, true)
	mustLock(t, configure(t, Config{Endpoints: strings.Replace(f.URL, "127.0.0.1", "localhost", 1)}))
	want(t, next(t, f.seen["Lock"]).http.Host, f.Listener.Addr().String())
}

func TestBurstIsPacedAndWaitsHoldNobodyUp(t *testing.T) {
	var waits, tries atomic.Int32
	f := serve(t, script{"Lock": func(c call) string {
		if c.Name == "a" {
			return granted
		} else if c.WaitMs == 0 {
			tries.Add(1)
			return `{}`
		}
		waits.Add(1)
		return never(c)
	}})
	client := connect(t, f)
	for range 3 * burstMax {
		go client.Lock(t.Context(), "busy")
	}
	eventually(t, func() bool { return waits.Load() >= 3*burstMax && tries.Load() >= 2*burstMax })
	mustLock(t, client)
}

// waitTooLong rejects a Lock like a cluster whose wait_ms_max is limit.
func waitTooLong(limit string) func(call) string {
	const response = `{"code":"invalid_argument","details":[{"debug":{"metadata":{"wait_ms_max":%q}}}]}`
	return status(http.StatusBadRequest, fmt.Sprintf(response, limit))
}

func TestLoweredLimitOfWaitsIsKept(t *testing.T) {
	t.Parallel()
	for name, batch := range map[string]func(call) string{
		"batch": nil,
		"unary": status(http.StatusNotFound, ""),
	} {
		t.Run(name, func(t *testing.T) {
			tooLong := waitTooLong("2000")
			f := serve(t, script{"Batch": batch, "Lock": inTurn(tooLong, say(granted), tooLong)})
			client := connect(t, f)
			mustLock(t, client, Wait(endless))

			// This error is final, because it does not state a lower limit.
			_, err := client.Lock(t.Context(), "b")
			wantError(t, err, ErrInvalid)

			for _, times := range [][2]int64{{600_000, 3000}, {2000, 1000}, {2000, 1000}} {
				c := next(t, f.seen["Lock"])
				want(t, [2]int64{c.WaitMs, c.AnswerMs}, times)
			}
		})
	}
}

func TestAWaitFailsIfTheClusterForbidsWaiting(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Lock": waitTooLong("0")})

	_, err := connect(t, f).Lock(t.Context(), "a")
	wantError(t, err, ErrInvalid)
	want(t, len(f.seen["Lock"]), 1)
}
