package raftlock

import (
	"context"
	"testing"
	"time"
)

// slowReleases starts a fake server that responds to Unlock only after proceed is closed.
func slowReleases(t *testing.T) (_ *fake, proceed chan struct{}) {
	proceed = make(chan struct{})
	return serve(t, script{"Unlock": func(call) string { <-proceed; return success }}), proceed
}

func TestNextAcquisitionDoesNotOvertakeAnAsyncRelease(t *testing.T) {
	t.Parallel()
	f, proceed := slowReleases(t)
	client := connect(t, f)
	wantError(t, client.Do(t.Context(), "a", noWork, Also("b"), AsyncRelease()), nil)
	for _, name := range []string{"a", "b"} {
		if _, err := client.TryLock(within(t, 100*time.Millisecond), name); err == nil {
			t.Errorf("%s was acquired before its release", name)
		}
	}
	_, err := client.TryLock(t.Context(), "c")
	result := caller(t.Context(), client, "b", Wait(0))()
	close(proceed)
	wantError(t, err, nil)
	wantError(t, next(t, result).err, nil)
	client.releases.mu.Lock()
	defer client.releases.mu.Unlock()
	want(t, client.releases.count+len(client.releases.byName), 0)
}

func TestCloseWaitsForAnAsyncReleaseAndItsRetries(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Unlock": inTurn(noLeader, noLeader, say(success))})
	client := connect(t, f)
	lock := mustLock(t, client, AsyncRelease())
	wantError(t, lock.Release(), nil)
	wantError(t, lock.Check(), ErrReleased)
	client.Close()
	want(t, len(f.seen["Unlock"]), 3)
}

func TestDoneMarksAndReleasesBeyondTheBoundAreAwaited(t *testing.T) {
	t.Parallel()
	client := connect(t, serve(t, script{"Unlock": say(`{}`)}))
	_, err := client.Once(t.Context(), "a", time.Minute, noWork, AsyncRelease())
	wantError(t, err, ErrMayRunAgain)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	for range asyncReleasesMax {
		want(t, client.releases.start(nil, func() error { <-ctx.Done(); return nil }), true)
	}
	wantError(t, mustLock(t, client, AsyncRelease()).Release(), ErrLost)
}
