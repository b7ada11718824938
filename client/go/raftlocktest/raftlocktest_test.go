package raftlocktest_test

import (
	"context"
	"errors"
	"log/slog"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"raftlock"
	"raftlock/raftlocktest"
)

func wantError(t *testing.T, err, kind error) {
	t.Helper()
	if !errors.Is(err, kind) {
		t.Fatalf("got the error %v, want %v", err, kind)
	}
}

func TestStubDeniesUntilItGrants(t *testing.T) {
	stub := raftlocktest.NewStub(raftlock.Config{})
	defer stub.Close()
	stub.Deny("a")
	_, err := stub.Lock(t.Context(), "b", raftlock.Also("a"), raftlock.Wait(time.Hour))
	wantError(t, err, raftlock.ErrNotAcquired)
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer cancel()
	_, err = stub.Lock(ctx, "a")
	wantError(t, err, context.DeadlineExceeded)

	go stub.Grant("a")
	lock, err := stub.Lock(t.Context(), "a")
	wantError(t, err, nil)
	wantError(t, errors.Join(lock.Extend(t.Context(), time.Hour), lock.Annotate(t.Context(), nil)), nil)
	wasHeld := stub.IsHeld("a")
	wantError(t, lock.Finish(t.Context(), time.Hour), nil)
	if !wasHeld || stub.IsHeld("a") {
		t.Fatal("IsHeld does not follow the lock")
	}
}

func TestStubReportsItsDenials(t *testing.T) {
	var events []string
	stub := raftlocktest.NewStub(raftlock.Config{Hook: raftlock.HookFunc(func(e raftlock.Event) {
		events = append(events, string(e.Kind), string(e.Failure))
	})})
	stub.Deny("a")
	stub.TryLock(t.Context(), "a")
	stub.Lock(t.Context(), "a", raftlock.Wait(time.Hour))
	stub.Close()
	if story := strings.Join(events, " "); story != "failed busy failed timeout" {
		t.Fatalf("got the events %q", story)
	}
}

func TestStubLosesALeaderAndTellsTheHook(t *testing.T) {
	losses := 0
	stub := raftlocktest.NewStub(raftlock.Config{Logger: slog.New(slog.DiscardHandler), Hook: raftlock.HookFunc(func(e raftlock.Event) {
		if e.Kind == raftlock.EventLost {
			losses++
		}
	})})
	defer stub.Close()
	var tokens []uint64
	wantError(t, stub.Lead(t.Context(), "a", func(_ context.Context, lock *raftlock.Lock) error {
		if tokens = append(tokens, lock.Token()); len(tokens) == 1 {
			stub.Lose("a")
			wantError(t, lock.Check(), raftlock.ErrLost)
		}
		return nil
	}), nil)
	if losses != 1 || len(tokens) != 2 || tokens[1] <= tokens[0] {
		t.Fatalf("got %d losses and the tokens %v", losses, tokens)
	}
}

func TestFencingTokensIncreaseAcrossStubs(t *testing.T) {
	var last uint64
	for range 2 {
		stub := raftlocktest.NewStub(raftlock.Config{})
		lock, err := stub.Lock(t.Context(), "a")
		wantError(t, err, nil)
		if lock.Token() <= last {
			t.Fatalf("got the token %d after %d", lock.Token(), last)
		}
		last = lock.Token()
		wantError(t, errors.Join(lock.Release(), stub.Close()), nil)
	}
}

func TestStubClosesPromptlyWithALockHeld(t *testing.T) {
	stub := raftlocktest.NewStub(raftlock.Config{})
	lock, err := stub.Lock(t.Context(), "a")
	wantError(t, err, nil)

	began := time.Now()
	stub.Close()
	if took := time.Since(began); took >= 5*time.Second {
		t.Fatalf("Close took %v", took)
	}
	wantError(t, lock.Release(), nil)
}

func TestStubCloseWaitsForAHolderThatStops(t *testing.T) {
	stub := raftlocktest.NewStub(raftlock.Config{})
	lock, err := stub.Lock(t.Context(), "a")
	wantError(t, err, nil)
	context.AfterFunc(lock.Context(), func() {
		time.Sleep(10 * time.Millisecond) // the holder's cleanup
		lock.Release()
	})

	stub.Close()
	if stub.IsHeld("a") {
		t.Fatal("Close returned before the release")
	}
}

func TestServerIsRealAndIgnoresTheApplicationsSettings(t *testing.T) {
	t.Setenv("RAFTLOCK_CONFIG", filepath.Join(t.TempDir(), "missing"))
	t.Setenv("NODE_ID", "web-1")
	t.Setenv("CLUSTER_NODES", "not a list of servers")
	server, err := raftlocktest.StartServer(t.Context())
	wantError(t, err, nil)
	defer server.Close()
	client, err := raftlock.New(raftlock.Config{Endpoints: server.Endpoint})
	wantError(t, err, nil)
	defer client.Close()
	lock, err := client.TryLock(t.Context(), "a")
	wantError(t, err, nil)
	defer lock.Release()
	_, err = client.TryLock(t.Context(), "a")
	wantError(t, err, raftlock.ErrNotAcquired)
}

func TestServerSaysWhyItDoesNotStart(t *testing.T) {
	for program, words := range map[string]string{filepath.Join(t.TempDir(), "missing"): "set RAFTLOCK_PROGRAM", "false": "exited"} {
		t.Setenv("RAFTLOCK_PROGRAM", program)
		if _, err := raftlocktest.StartServer(t.Context()); err == nil || !strings.Contains(err.Error(), words) {
			t.Errorf("got the error %v, want one that says %q", err, words)
		}
	}
}
