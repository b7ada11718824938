package raftlock

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"
)

// crowded is a client with many open watches, whose further dials are slow.
type crowded struct {
	*Client
	server    *fake
	failovers atomic.Int32
}

func openWatches(t *testing.T, count int, dialTime time.Duration) *crowded {
	watch := func(c call) string { c.flush(`{"locks":[{}]}` + "\n"); return never(c) }
	c := &crowded{server: serve(t, script{"Watch": watch, "Lock": never})}
	hook := HookFunc(func(e Event) {
		if e.Kind == EventFailover {
			c.failovers.Add(1)
		}
	})
	c.Client = configure(t, Config{Endpoints: c.server.URL, Hook: hook})
	c.cluster.silenceLimit = off
	c.cluster.probeTimeoutMin = time.Second
	c.cluster.dialTCP = func(ctx context.Context, network, address string) (net.Conn, error) {
		if c.server.sockets.Load() > 0 {
			sleep(ctx, dialTime)
		}
		return new(net.Dialer).DialContext(ctx, network, address)
	}

	states := make(chan error, 2*count)
	for range count {
		go func() {
			for _, err := range c.Watch(t.Context(), "a") {
				states <- err
			}
		}()
		wantError(t, next(t, states), nil)
	}
	want(t, c.server.sockets.Load(), 1)
	return c
}

func TestProbeOfAFullSocketHasTimeToDial(t *testing.T) {
	t.Parallel()
	c := openWatches(t, fakeStreamsMax-1, 1200*time.Millisecond)
	ctx, cancel := context.WithCancel(t.Context())
	go c.Lock(ctx, "a") // takes the last stream

	next(t, c.server.seen["probe"])
	want(t, c.failovers.Load(), 0)
	cancel()
}

func TestReadWaitsForTheDialOfACanceledCall(t *testing.T) {
	t.Parallel()
	c := openWatches(t, fakeStreamsMax, 500*time.Millisecond)
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	c.Get(ctx, "a")

	_, err := c.Get(t.Context(), "a")
	wantError(t, err, nil)
	c.Close() // delivers the events
	want(t, c.failovers.Load(), 0)
}
