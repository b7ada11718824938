package raftlock

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"
)

// shortTTL leaves a stalled machine more than six seconds for a renewal.
const shortTTL = 12 * time.Second

var short = TTL(shortTTL)

func TestLossIsToldWhileARenewalHangs(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Renew": never})
	lock := mustLock(t, connect(t, f), short)
	next(t, lock.Context().Done())
	wantError(t, context.Cause(lock.Context()), ErrLost)
	want(t, lock.renewed(lock.leases[0], answer{Success: true, sent: now()}), false)
	wantError(t, lock.Release(), ErrLost)
	for len(f.seen["Unlock"]) > 0 {
		want(t, next(t, f.seen["Unlock"]).ID == lock.leases[0].id, false)
	}
}

func TestLeaseCountsFromBeforeTheCallAndCheckReadsTheClock(t *testing.T) {
	t.Parallel()
	arrived := make(chan time.Duration, 10)
	f := serve(t, script{"Lock": func(call) string { arrived <- now(); return granted }})
	lock := mustLock(t, connect(t, f))
	lock.mu.Lock()
	end := lock.leases[0].end
	lock.leases[0].end = now()
	lock.mu.Unlock()
	want(t, end <= next(t, arrived)+27*time.Second, true)
	wantError(t, lock.Check(), ErrLost)
}

func TestRenewalGetsThrough(t *testing.T) {
	t.Parallel()
	for name, scripts := range map[string][2]script{
		"slow":    {{"Renew": late(400*time.Millisecond, success)}, {"Renew": never}},
		"frozen":  {{"Renew": never}, nil},
		"refused": {{"Renew": refuse("unauthenticated", "", "", "")}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			client := connect(t, serve(t, scripts[0]), serve(t, scripts[1]))
			ctx, cancel := context.WithTimeout(t.Context(), long)
			defer cancel()
			a, _ := client.renew(ctx, &lease{name: "a", ttl: time.Second, length: time.Second})
			want(t, a.Success, true)
			want(t, name != "slow" || now()-a.sent >= 400*time.Millisecond, true)
		})
	}
}

func TestRevocationIsToldBeforeTheLoss(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Renew": say(`{"remainingMs":"60000","revokedBy":"ann","revokedReason":"stuck"}`)})
	lock := mustLock(t, connect(t, f), short)
	next(t, lock.Revoked())
	want(t, lock.Revocation(), Revocation{"ann", "stuck"})
	next(t, lock.Context().Done())
	wantError(t, lock.Check(), ErrLost, "ann: stuck")
}

func TestReleaseWithALostAnswerIsNoLoss(t *testing.T) {
	t.Parallel()
	client := connect(t, serve(t, script{"Unlock": inTurn(drop, say(`{}`))}))
	lock := mustLock(t, client)
	wantError(t, errors.Join(lock.Release(), lock.Release()), nil)
	wantError(t, lock.Check(), ErrReleased)
	wantError(t, client.Do(t.Context(), "a", func(context.Context, *Lock) error { return nil }), ErrLost)
}

func TestPlainLockOutlivesItsContextButNotTheClient(t *testing.T) {
	t.Parallel()
	f := serve(t, nil)
	client := connect(t, f)
	ctx, cancel := context.WithCancel(t.Context())
	lock, err := client.Lock(ctx, "a")
	cancel()
	wantError(t, errors.Join(err, lock.Check()), nil)
	context.AfterFunc(lock.Context(), func() { lock.Release() })
	client.Close()
	wantError(t, lock.Check(), ErrClosed)
	want(t, next(t, f.seen["Unlock"]).Token, lock.Token())
	_, err = client.Lock(t.Context(), "a")
	wantError(t, err, ErrClosed)
}

func TestCloseLeavesTheLockToRunningWork(t *testing.T) {
	t.Parallel()
	f := serve(t, nil)
	client := connect(t, f)
	_, err := client.Once(t.Context(), "a", time.Minute, func(_ context.Context, lock *Lock) error {
		go client.Close()
		next(t, lock.ctx.Done()) // unlike the work's context, this does not count as seeing the stop
		next(t, f.seen["Renew"])
		want(t, len(f.seen["Unlock"]), 0)
		return nil
	}, short)
	wantError(t, err, nil)
	want(t, next(t, f.seen["Unlock"]).KeepMs, 60_000)
	next(t, client.cluster.connected.Done())
}

func TestPanicReleasesWithoutFinishing(t *testing.T) {
	t.Parallel()
	f := serve(t, nil)
	defer func() {
		want(t, recover(), "oh")
		want(t, next(t, f.seen["Unlock"]).KeepMs, 0)
	}()
	connect(t, f).Once(t.Context(), "a", time.Minute, func(context.Context, *Lock) error { panic("oh") })
}

func TestRefusedFinishReleases(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Unlock": inTurn(drop, refuse("resource_exhausted", "LIMIT_REACHED", "", ""), say(success))})
	ran, err := connect(t, f).Once(t.Context(), "a", time.Second, func(context.Context, *Lock) error { return nil })
	want(t, ran, true)
	wantError(t, err, ErrMayRunAgain)
	for _, ms := range []int64{1000, 1000, 0} {
		want(t, next(t, f.seen["Unlock"]).KeepMs, ms)
	}
}

func TestLeadRunsAgainOnlyAfterItsOwnLoss(t *testing.T) {
	t.Parallel()
	terms := 0
	err := connect(t, serve(t, script{"Renew": say(`{}`)})).Lead(t.Context(), "a", func(ctx context.Context, _ *Lock) error {
		if terms++; terms == 1 {
			next(t, ctx.Done())
		}
		want(t, terms <= 2, true)
		return ErrLost // in the second term, this stands for the loss of some other lock
	}, short)
	wantError(t, err, ErrLost)
	want(t, terms, 2)
}

func TestWatchReconnectsAndTellsOnlyChanges(t *testing.T) {
	t.Parallel()
	f := serve(t, script{
		"Watch": inTurn(
			say(`{"locks":[{"queueLength":1}]}`+"\n{}\n"+`{"error":{"code":"aborted"}}`),
			say(`{"locks":[{"queueLength":1}]}`+"\n"+`{"locks":[{"queueLength":2}]}`+"\n"+`{"lo`),
			say(`{"locks":[{"queueLength":3}]}`+"\n"),
			refuse("permission_denied", "", "", "")),
	})
	var waiters []int
	var last error
	for info, err := range connect(t, f).Watch(t.Context(), "a") {
		waiters, last = append(waiters, info.Waiters), err
	}
	want(t, slices.Equal(waiters, []int{1, 2, 3, 0}), true)
	wantError(t, last, ErrDenied)
}

func TestBreakEndsTheStreamOfAWatch(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Watch": func(c call) string {
		c.writer.Write([]byte(`{"locks":[{}]}` + "\n"))
		c.writer.(interface{ Flush() }).Flush()
		return never(c)
	}})
	for _, err := range connect(t, f).Watch(t.Context(), "a") {
		wantError(t, err, nil)
		break
	}
	next(t, next(t, f.seen["Watch"]).http.Context().Done())
}

func TestLossIsToldSoonAfterTheMachineHasSlept(t *testing.T) {
	t.Parallel()
	lock := mustLock(t, connect(t, serve(t, nil)), TTL(time.Hour))
	lock.mu.Lock()
	lock.leases[0].end -= time.Hour // simulates a suspend, in which the clock advances but timers do not
	lock.mu.Unlock()
	next(t, lock.Context().Done())
	wantError(t, context.Cause(lock.Context()), ErrLost)
}

func TestWatchDoesNotGoBackAtAServerThatIsBehind(t *testing.T) {
	t.Parallel()
	line := func(n string) string { return `{"revision":"` + n + `","locks":[{"queueLength":` + n + "}]}\n" }
	f := serve(t, script{"Watch": inTurn(say(line("5")), say(line("4")+line("6")), from("new", line("1")))})
	rest := []int{5, 6, 1}
	for info, err := range connect(t, f).Watch(t.Context(), "a") {
		wantError(t, err, nil)
		want(t, info.Waiters, rest[0])
		if rest = rest[1:]; len(rest) == 0 {
			break
		}
	}
}

func TestRenewalNamesNoTTLAndTheShorterLeaseCounts(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Renew": inTurn(say(success), say(`{"success":true,"remainingMs":"60000"}`))})
	lock := mustLock(t, connect(t, f), TTL(time.Hour))
	one := *lock.leases[0]
	for _, length := range []time.Duration{time.Hour, time.Minute} {
		a, _ := lock.client.renew(t.Context(), &one)
		want(t, next(t, f.seen["Renew"]).TTLMs, 0)
		want(t, lock.renewed(&one, a), true)
		want(t, one.end-a.sent, length/10*9)
		want(t, one.due()-a.sent, length/3)
	}
}

func TestRevokedLeaderKeepsItsLeaseAndLeadsAgain(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Renew": say(`{"remainingMs":"60000","revokedBy":"ann"}`)})
	terms := 0
	err := connect(t, f).Lead(t.Context(), "a", func(ctx context.Context, lock *Lock) error {
		if terms++; terms == 1 {
			next(t, lock.Revoked())
			wantError(t, lock.Check(), nil)
			next(t, ctx.Done())
		}
		return lock.Check()
	}, short)
	wantError(t, err, nil)
	want(t, terms, 2)
}
