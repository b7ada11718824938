package raftlock

import (
	"context"
	"testing"
)

func TestWaitingForTheCallersOwnLockFails(t *testing.T) {
	t.Parallel()
	type key struct{}
	client := connect(t, serve(t, nil))

	err := client.Do(t.Context(), "a", func(ctx context.Context, _ *Lock) error {
		wantError(t, client.Do(ctx, "a", noWork), ErrInvalid, `"a"`, "not reentrant", "*Lock")
		wantError(t, client.Do(ctx, "a", noWork, Shared()), ErrInvalid)
		wantError(t, client.Lead(ctx, "b", noWork, Also("a")), ErrInvalid)
		wantError(t, client.Do(context.WithValue(ctx, key{}, 1), "a", noWork), ErrInvalid)
		return client.Do(ctx, "b", func(ctx context.Context, _ *Lock) error {
			return client.Do(ctx, "a", noWork)
		})
	})
	wantError(t, err, ErrInvalid)

	reader := mustLock(t, client, Shared())
	wantError(t, client.Do(reader.Context(), "a", noWork), ErrInvalid)
	wantError(t, reader.Release(), nil)
	wantError(t, client.Do(reader.Context(), "a", noWork), ErrReleased)
}

func TestNestingThatCanSucceedOrTimeOutIsAllowed(t *testing.T) {
	t.Parallel()
	f := serve(t, nil)
	client := connect(t, f)
	for _, mode := range []Option{Shared(), Permits(1, 2)} {
		nest := func(ctx context.Context, _ *Lock) error { return client.Do(ctx, "a", noWork, mode) }
		wantError(t, client.Do(t.Context(), "a", nest, mode), nil)
	}

	err := client.Do(t.Context(), "a", func(ctx context.Context, _ *Lock) error {
		limited, cancel := context.WithTimeout(ctx, long)
		defer cancel()
		wantError(t, client.Do(limited, "a", noWork), nil)
		wantError(t, client.Do(ctx, "a", noWork, Wait(long)), nil)
		wantError(t, client.Do(ctx, "a", noWork, Wait(0)), nil)
		return connect(t, f).Do(ctx, "a", noWork)
	})
	wantError(t, err, nil)
}

func TestGoroutineWithADetachedContextWaitsForItsParentsLock(t *testing.T) {
	t.Parallel()
	released := make(chan struct{})
	f := serve(t, script{
		"Lock":   inTurn(say(granted), func(call) string { <-released; return granted }),
		"Unlock": inTurn(func(call) string { close(released); return success }, say(success)),
	})
	client := connect(t, f)
	result := make(chan error, 1)

	err := client.Do(t.Context(), "a", func(ctx context.Context, _ *Lock) error {
		go func() { result <- client.Do(context.WithoutCancel(ctx), "a", noWork) }()
		next(t, f.seen["Lock"])
		next(t, f.seen["Lock"])
		return nil
	})
	wantError(t, err, nil)
	wantError(t, next(t, result), nil)
}
