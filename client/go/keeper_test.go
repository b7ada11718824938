package raftlock

import (
	"context"
	"errors"
	"testing"
	"time"
)

func wantLoss(t *testing.T, err error, cause LossCause, words ...string) {
	t.Helper()
	wantError(t, err, ErrLost, words...)
	var loss *LostError
	want(t, errors.As(err, &loss), true)
	want(t, loss.Cause, cause)
}

func awaitLoss(t *testing.T, lock *Lock, cause LossCause, words ...string) {
	t.Helper()
	next(t, lock.Context().Done())
	wantLoss(t, context.Cause(lock.Context()), cause, words...)
	want(t, lock.Remaining(), 0)
}

var briefly = MaxHold(50 * time.Millisecond)

func TestExpiryNamesTheLastErrorOfEachServer(t *testing.T) {
	t.Parallel()
	one, two := serve(t, script{"Renew": refuse("unauthenticated", "", "unknown auth token", "")}), serve(t, script{"Renew": full("RATE_LIMITED")})
	// The first server gets one attempt, whose timeout is a sixth of the lease.
	lock := mustLock(t, connect(t, one, two), TTL(time.Hour))
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	go lock.client.renew(ctx, &lease{name: "a", length: time.Hour})
	eventually(t, func() bool { return len(two.seen["Renew"]) >= 2 })
	lock.mu.Lock()
	lock.leases[0].end = now()
	lock.mu.Unlock()
	awaitLoss(t, lock, CauseExpired, one.Listener.Addr().String(), "unknown auth token", "no room")
}

func TestLockWithoutAutoRenewalExpires(t *testing.T) {
	t.Parallel()
	f := serve(t, nil)
	awaitLoss(t, mustLock(t, connect(t, f), short, NoAutoRenew()), CauseExpired, "auto-renewal is off")
	want(t, len(f.seen["Renew"]), 0)
}

func TestMaxHoldSendsNothingUntilTheHolderLetsGo(t *testing.T) {
	t.Parallel()
	for name, letGo := range map[string]func(*Lock) error{
		"release": (*Lock).Release,
		"finish":  func(l *Lock) error { return l.Finish(context.Background(), time.Hour) },
		"close":   func(l *Lock) error { l.client.Close(); return l.Release() },
	} {
		t.Run(name, func(t *testing.T) {
			f := serve(t, nil)
			lock := mustLock(t, connect(t, f), briefly)
			awaitLoss(t, lock, CauseMaxHold, "50ms")
			wantLoss(t, lock.Extend(t.Context(), time.Hour), CauseMaxHold)
			want(t, len(f.seen["Unlock"])+len(f.seen["Renew"]), 0)
			wantLoss(t, letGo(lock), CauseMaxHold)
			want(t, len(f.seen["Unlock"]), 1)
			want(t, next(t, f.seen["Unlock"]).KeepMs, 0)
		})
	}
}

func TestIgnoredMaxHoldStopsOnlyItsRenewalsAndLetsTheLeaseExpire(t *testing.T) {
	t.Parallel()
	f := serve(t, nil)
	client := connect(t, f)
	limited := mustLock(t, client, short, briefly)
	other, err := client.Lock(t.Context(), "b", short)
	wantError(t, err, nil)
	eventually(t, func() bool { return client.cluster.held.Load() == 1 })
	wantLoss(t, limited.Release(), CauseMaxHold)
	wantError(t, other.Check(), nil)
	want(t, len(f.seen["Unlock"]), 0)
	for len(f.seen["Renew"]) > 0 {
		want(t, next(t, f.seen["Renew"]).Name, "b")
	}
}

func TestCheckSeesMaxHoldWithoutTheTimer(t *testing.T) {
	t.Parallel()
	lock := mustLock(t, connect(t, serve(t, nil)), MaxHold(time.Hour))
	lock.mu.Lock()
	lock.acquiredAt -= time.Hour
	lock.mu.Unlock()
	wantLoss(t, lock.Check(), CauseMaxHold)
}

func TestMaxHoldFailsAJobAndEndsATerm(t *testing.T) {
	t.Parallel()
	f := serve(t, nil)
	client, runs := connect(t, f), 0
	work := func(ctx context.Context, lock *Lock) error {
		if runs++; runs < 3 {
			next(t, ctx.Done())
		}
		want(t, len(f.seen["Unlock"]), runs-1)
		return nil
	}
	_, err := client.Once(t.Context(), "a", time.Hour, work, briefly)
	wantLoss(t, err, CauseMaxHold)
	wantError(t, client.Lead(t.Context(), "a", work, MaxHold(shortTTL/2)), nil)
	want(t, runs, 3)
	want(t, next(t, f.seen["Unlock"]).KeepMs, 0)
}

func TestLockDelayIsRequestedButNotUsedOrCutShort(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Renew": say(`{"remainingMs":"59000","revokedBy":"ann"}`)})
	client, delay := connect(t, f), LockDelay(time.Minute)
	lock := mustLock(t, client, delay)
	want(t, next(t, f.seen["Lock"]).TTLMs, 90_000)
	want(t, lock.Remaining() <= 27*time.Second, true)
	wantError(t, lock.Release(), nil)
	next(t, f.seen["Unlock"])

	revoked, limited := mustLock(t, client, delay), mustLock(t, client, delay, briefly)
	wantLoss(t, revoked.Extend(t.Context(), time.Minute), CauseRevoked)
	want(t, next(t, f.seen["Renew"]).AtLeastMs, 120_000)
	awaitLoss(t, limited, CauseMaxHold)
	wantLoss(t, revoked.Release(), CauseRevoked)
	wantLoss(t, limited.Release(), CauseMaxHold)
	client.Close()
	want(t, len(f.seen["Unlock"]), 0)
}
