package raftlock

import (
	"context"
	"crypto/tls"
	"errors"
	"strings"
	"testing"
)

func TestEndedContextGivesItsErrorAndItsCause(t *testing.T) {
	t.Parallel()
	client, signal := connect(t, serve(t, nil)), errors.New("terminated")
	ctx, cancel := context.WithCancelCause(t.Context())
	ofCheck := client.Do(ctx, "a", func(_ context.Context, lock *Lock) error { cancel(signal); return lock.Check() })
	_, ofLock := client.Lock(ctx, "a")
	_, ofGet := client.Get(ctx, "a")
	for _, err := range []error{ofCheck, ofLock, ofGet} {
		wantError(t, err, context.Canceled)
		wantError(t, err, signal)
	}
}

func TestWaitWithoutAUnitIsRefused(t *testing.T) {
	t.Parallel()
	_, err := connect(t, serve(t, nil)).Lock(t.Context(), "a", Wait(5000))
	wantError(t, err, ErrInvalid, "1 ms")
}

func TestErrorsForMocks(t *testing.T) {
	t.Parallel()
	wantError(t, NewBusyError("a", "ann"), ErrNotAcquired, "ann")
	wantError(t, NewDoneError("a", "ann"), ErrDone, "ann")
	wantError(t, NewLostError("a", CauseExpired), ErrLost, "expired")
}

func TestUnavailableIsRetriedWhateverItsReasonAndItsMessageIsReported(t *testing.T) {
	t.Parallel()
	const message = "the auth token's key ID is not in the JWKS file"
	unknownKey := refuse("unavailable", "SOME_NEW_REASON", message, "")
	client := connect(t, serve(t, script{"Batch": inTurn(unknownKey, unknownKey, call.split), "GetLock": unknownKey}))
	mustLock(t, client)
	eventually(t, func() bool { return strings.Contains(causes(t, client).Error(), message) })
}

func TestHintFitsTheFailure(t *testing.T) {
	t.Parallel()
	servers := map[string]*fake{
		"client port":        serve(t, script{"GetLock": from("", ""), "probe": never}),
		"RAFTLOCK_TLS":       serveTLS(t, nil, new(tls.Config)),
		"connection refused": serve(t, nil),
	}
	servers["connection refused"].Close()
	for words, f := range servers {
		client := configure(t, Config{Endpoints: f.Listener.Addr().String()})
		var err error
		eventually(t, func() bool { err = causes(t, client); return strings.Contains(err.Error(), words) })
		wantError(t, err, ErrUnavailable, words)
		want(t, strings.Contains(err.Error(), "TLS"), f.TLS != nil)
	}
}
