package raftlock

import (
	"testing"
	"time"
)

func TestCloseSignalsAHolderAndWaitsForItsRelease(t *testing.T) {
	t.Parallel()
	for name, options := range map[string][]Option{
		"default":    nil,
		"lock delay": {LockDelay(time.Minute)},
	} {
		t.Run(name, func(t *testing.T) {
			f := serve(t, nil)
			client := connect(t, f)
			lock := mustLock(t, client, options...)
			unlocksAtClose := make(chan int, 1)
			go func() { client.Close(); unlocksAtClose <- len(f.seen["Unlock"]) }()

			next(t, lock.Context().Done())
			wantError(t, lock.Check(), ErrClosed)
			wantError(t, lock.Extend(t.Context(), time.Hour), ErrClosed)
			want(t, len(f.seen["Unlock"]), 0)

			wantError(t, lock.Release(), nil)
			want(t, next(t, unlocksAtClose), 1)
			next(t, client.cluster.connected.Done())
		})
	}
}

func TestHolderCanReleaseAfterCloseHasReturned(t *testing.T) {
	t.Parallel()
	f := serve(t, nil)
	client := connect(t, f)
	lock := mustLock(t, client)

	client.Close()
	want(t, len(f.seen["Unlock"]), 0)

	wantError(t, lock.Release(), nil)
	want(t, next(t, f.seen["Unlock"]).Token, lock.Token())
}

func TestASecondCloseDoesNotWaitAgain(t *testing.T) {
	t.Parallel()
	client := connect(t, serve(t, nil))
	mustLock(t, client)
	client.Close()

	began := awake()
	client.Close()
	want(t, awake()-began < callTimeout, true)
}

func TestUnreleasedLockExpiresAfterClose(t *testing.T) {
	t.Parallel()
	f := serve(t, nil)
	events := make(chan Event, 10)
	client := configure(t, Config{Endpoints: f.URL, Hook: HookFunc(func(e Event) { events <- e })})
	lock := mustLock(t, client, short)

	client.Close()
	want(t, next(t, events).Kind, EventAcquired)
	wantLoss(t, next(t, events).Err, CauseExpired, "closed")
	next(t, client.cluster.connected.Done())
	wantLoss(t, lock.Release(), CauseExpired)
	want(t, len(f.seen["Renew"])+len(f.seen["Unlock"]), 0)
}

func TestCloseDoesNotWaitForALockThatIsLeftToExpire(t *testing.T) {
	t.Parallel()
	f := serve(t, nil)
	client := connect(t, f)
	manual := mustLock(t, client, TTL(time.Hour), NoAutoRenew())
	overdue := mustLock(t, client, TTL(time.Hour), briefly)
	awaitLoss(t, overdue, CauseMaxHold)

	client.Close()
	next(t, client.drained) // otherwise Close has only timed out
	wantError(t, manual.Check(), ErrClosed)
	want(t, len(f.seen["Unlock"]), 0)

	wantError(t, manual.Finish(t.Context(), time.Hour), nil)
	wantLoss(t, overdue.Release(), CauseMaxHold)
	want(t, len(f.seen["Unlock"]), 2)
	next(t, client.cluster.connected.Done())
}
