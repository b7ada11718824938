package raftlock

import (
	"context"
	"testing"
	"time"
)

func TestExtendRaisesTheTTLThatRenewalsUse(t *testing.T) {
	t.Parallel()
	f := serve(t, nil)
	lock := mustLock(t, connect(t, f), Also("b"))
	wantError(t, lock.Extend(t.Context(), 5), ErrInvalid)
	for len(f.seen["Renew"]) > 0 {
		<-f.seen["Renew"]
	}
	wantError(t, lock.Extend(t.Context(), time.Hour), nil)
	for range 2 {
		c := next(t, f.seen["Renew"])
		want(t, [4]any{c.AtLeastMs, c.TTLMs, c.Token, c.http.URL.Path}, [4]any{int64(3_600_000), int64(0), lock.Token(), "/raftlock.v1.RaftLock/Renew"})
	}
	wantError(t, lock.Extend(t.Context(), time.Second), nil)
	lock.renewed(lock.leases[0], answer{Success: true, RemainingMs: 86_400_000, sent: now()})
	want(t, lock.Remaining().Round(2*time.Minute), 54*time.Minute)
}

func TestOnlyTheNewestResponseSetsTheDeadline(t *testing.T) {
	t.Parallel()
	response := func(version uint64, sent, seconds int64) answer {
		return answer{LeaseVersion: version, sent: time.Duration(sent) * time.Second, RemainingMs: seconds * 1000}
	}
	l := lease{ttl: 10 * time.Second}
	l.accept(response(3, 5, 100))
	l.accept(response(2, 6, 100)) // the extension, which a renewal has overtaken
	l.raiseTTL(100 * time.Second)
	want(t, l.end, 95*time.Second)
	l.accept(response(0, 4, 10))
	want(t, l.end, 95*time.Second)
	l.accept(response(4, 4, 20))
	want(t, l.end, 22*time.Second)
	l.revoke(response(0, 7, 10))
	l.accept(response(5, 8, 200))
	l.raiseTTL(200 * time.Second)
	want(t, l.end, 16*time.Second)
}

// A leader below state machine version 3 responds like this: it ignores atLeastMs, and sends no
// lease version.
func TestExtendTrustsOnlyTheLeaseThatTheClusterGranted(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Renew": say(`{"success":true,"remainingMs":"30000"}`)})
	lock := mustLock(t, connect(t, f))

	wantError(t, lock.Extend(t.Context(), time.Hour), ErrInvalid, "granted only 30s")
	want(t, next(t, f.seen["Renew"]).AtLeastMs, 3_600_000)
	wantError(t, lock.Check(), nil)
	want(t, lock.Remaining() <= 27*time.Second, true)

	wantError(t, lock.Extend(t.Context(), 10*time.Second), nil)
}

func TestRejectedUpdatesKeepTheLock(t *testing.T) {
	t.Parallel()
	rejection := refuse("invalid_argument", "", "because", "")
	lock := mustLock(t, connect(t, serve(t, script{"Renew": rejection, "Annotate": rejection})))

	wantError(t, lock.Extend(t.Context(), time.Hour), ErrInvalid, "because")
	wantError(t, lock.Annotate(t.Context(), nil), ErrInvalid, "because")
	wantError(t, lock.Check(), nil)
	want(t, len(lock.client.cluster.errorsSince(1)), 0)
}

func TestExtendOfARevokedLockFailsAndLeavesTheGracePeriod(t *testing.T) {
	t.Parallel()
	lock := mustLock(t, connect(t, serve(t, script{"Renew": say(`{"remainingMs":"20000","revokedBy":"ann"}`)})))
	wantLoss(t, lock.Extend(t.Context(), time.Hour), CauseRevoked, "ann")
	next(t, lock.Revoked())
	want(t, lock.Remaining() > 0 && lock.Remaining() <= 18*time.Second, true)
}

func TestUpdateStopsAtALoss(t *testing.T) {
	t.Parallel()
	client := configure(t, Config{Endpoints: serve(t, script{"Renew": noLeader}).URL, ConnectTimeout: time.Hour})
	ctx := within(t, long)
	wantLoss(t, mustLock(t, client, MaxHold(300*time.Millisecond)).Extend(ctx, time.Hour), CauseMaxHold)
	wantError(t, ctx.Err(), nil)
}

func TestAnnotateNumbersUpdatesButNotRetries(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Annotate": inTurn(drop, say(success), say(`{}`))})
	lock := mustLock(t, connect(t, f))
	wantError(t, lock.Annotate(t.Context(), map[string]string{"k": "v"}), nil)
	wantLoss(t, lock.Annotate(t.Context(), map[string]string{"k": "v"}), CauseNotHolder)
	awaitLoss(t, lock, CauseNotHolder)
	for _, sequence := range []uint64{1, 1, 2} {
		c := next(t, f.seen["Annotate"])
		want(t, [3]any{c.Sequence, c.Token, c.Metadata["k"]}, [3]any{sequence, lock.Token(), "v"})
	}
}

func TestFinishIsAwaitedEvenWithTheLocksOwnContext(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Unlock": late(50*time.Millisecond, success)})
	client := connect(t, f)
	_, err := client.Once(t.Context(), "a", time.Minute, func(ctx context.Context, lock *Lock) error {
		return lock.Finish(ctx, time.Hour)
	}, AsyncRelease())
	wantError(t, err, nil)
	want(t, next(t, f.seen["Unlock"]).KeepMs, 3_600_000)
	shared := mustLock(t, client, Shared())
	wantError(t, shared.Finish(t.Context(), time.Hour), ErrInvalid, "exclusive")
	wantError(t, shared.Check(), nil)
	released := mustLock(t, client)
	wantError(t, released.ReleaseContext(released.Context()), nil)
	wantError(t, released.Finish(t.Context(), time.Hour), ErrMayRunAgain, "released")
}

func TestReleaseOutlivesItsContext(t *testing.T) {
	t.Parallel()
	f, proceed := slowReleases(t)
	lock := mustLock(t, connect(t, f))
	wantError(t, lock.ReleaseContext(within(t, 0)), context.DeadlineExceeded)
	wantError(t, lock.Check(), ErrReleased)
	next(t, f.seen["Unlock"])
	close(proceed)
	wantError(t, lock.Release(), nil)
}

func TestReleaseDoesNotWaitOutAPendingFinish(t *testing.T) {
	t.Parallel()
	f, proceed := slowReleases(t)
	lock := mustLock(t, connect(t, f), TTL(time.Hour))
	wantError(t, lock.Finish(within(t, 0), time.Hour), ErrMayRunAgain)
	err := lock.ReleaseContext(within(t, long))
	close(proceed)
	wantError(t, err, ErrUnavailable)
	wantError(t, lock.Finish(t.Context(), time.Hour), nil)
}
