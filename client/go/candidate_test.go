package raftlock

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"sync/atomic"
	"testing"
	"time"
)

// beforeItsServer returns a client whose dials fail until isUp is set.
func beforeItsServer(t *testing.T, config Config) (_ *Client, isUp *atomic.Bool) {
	config.Endpoints = serve(t, nil).URL
	client := configure(t, config)
	isUp = new(atomic.Bool)
	client.cluster.dialTCP = func(ctx context.Context, network, address string) (net.Conn, error) {
		if !isUp.Load() {
			return nil, errors.New("connection refused")
		}
		return new(net.Dialer).DialContext(ctx, network, address)
	}
	return client, isUp
}

func TestLeadWaitsForAServerThatStartsLaterAndSaysSo(t *testing.T) {
	t.Parallel()
	log := make(logLines, 100)
	config := Config{ConnectTimeout: callTimeout, Logger: log.logger(slog.LevelWarn)}
	client, isUp := beforeItsServer(t, config)
	result := make(chan error, 1)
	go func() { result <- client.Lead(t.Context(), "a", noWork) }()

	wantLine(t, log, "connection refused")
	isUp.Store(true)
	wantError(t, next(t, result), nil)
}

func TestLeadWithoutAServerEndsWithItsWaitOrItsContext(t *testing.T) {
	t.Parallel()
	client, _ := beforeItsServer(t, Config{ConnectTimeout: time.Millisecond})
	wantError(t, client.Lead(t.Context(), "a", nil, Wait(100*time.Millisecond)), ErrUnavailable)

	// An errgroup cancels its context with the error of another call.
	ctx, cancel := context.WithCancelCause(t.Context())
	cancel(ErrUnavailable)
	wantError(t, client.Lead(ctx, "a", nil), context.Canceled)
}

func TestLeadDoesNotRetryDeniedCredentials(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Lock": refuse("unauthenticated", "", "", "")})
	wantError(t, connect(t, f).Lead(t.Context(), "a", nil), ErrDenied)
}
