package raftlock

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

var noLeader = refuse("unavailable", "NO_LEADER", "", "0.050s")

func leaderless(t *testing.T) *fake {
	return serve(t, script{"Lock": noLeader, "Renew": noLeader, "Unlock": noLeader, "Watch": noLeader, "probe": noLeader})
}

func frozen(t *testing.T) *fake {
	return serve(t, script{"Lock": never, "Renew": never, "Unlock": never, "Watch": never, "probe": never})
}

// prompt turns on health probes, which configure turns off.
func prompt(client *Client) *Client {
	client.cluster.probeTimeoutMin = probeTimeoutMin
	return client
}

// dialer simulates the network between a client and its endpoints.
type dialer func(context.Context) (net.Conn, error)

func to(f *fake) dialer {
	return func(ctx context.Context) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", f.Listener.Addr().String())
	}
}

// blackHole ignores the dial's timeout, so that a client gets past it only by dialing again meanwhile.
func blackHole(t *testing.T) dialer {
	return func(context.Context) (net.Conn, error) { <-t.Context().Done(); return nil, t.Context().Err() }
}

// balanced returns a client behind a simulated load balancer. Each new connection goes to the next backend, and the last backend
// gets all further connections.
func balanced(t *testing.T, backends ...dialer) *Client {
	client, dials := prompt(configure(t, Config{Endpoints: "127.0.0.1:1"})), new(atomic.Int32)
	client.cluster.staggerDelay = staggerDelay
	client.cluster.dialTCP = func(ctx context.Context, _, _ string) (net.Conn, error) {
		return backends[min(int(dials.Add(1)), len(backends))-1](ctx)
	}
	return client
}

// within returns a context that times out after limit.
func within(t *testing.T, limit time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	t.Cleanup(cancel)
	return ctx
}

// waitUntil keeps count calls waiting for a lock until the condition holds.
func waitUntil(t *testing.T, client *Client, count int, holds func() bool) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	var waits sync.WaitGroup
	defer waits.Wait()
	defer cancel()
	for range count {
		waits.Add(1)
		go func() { defer waits.Done(); client.Lock(ctx, "a") }()
	}
	eventually(t, holds)
}

func TestSlowLookupIsNotTheSilenceOfAServer(t *testing.T) {
	t.Parallel()
	f := serve(t, nil)
	_, port, _ := net.SplitHostPort(f.Listener.Addr().String())
	gone := serve(t, nil)
	gone.Close()
	const timeout = 2 * callTimeout
	slow := func(endpoints string) *Client {
		client := configure(t, Config{Endpoints: endpoints, ConnectTimeout: timeout})
		client.cluster.resolve = func(ctx context.Context, _, _ string) ([]netip.Addr, error) {
			sleep(ctx, timeout+time.Second)
			return []netip.Addr{netip.MustParseAddr("127.0.0.1")}, ctx.Err()
		}
		return client
	}
	name := "slow.test:" + port
	uses := []func() error{
		func() error { _, err := slow(name).TryLock(t.Context(), "a"); return err },
		func() error { _, err := slow(name).Get(t.Context(), "a"); return err },
		func() error { _, err := slow(gone.URL+","+name).Lock(t.Context(), "a"); return err },
	}
	wantError(t, errors.Join(together(len(uses), func(i int) error { return uses[i]() })...), nil)
}

func TestCallsLeaveABadServerBehindOneAddress(t *testing.T) {
	t.Parallel()
	uses := map[string]func(context.Context, *Client) error{
		"wait": func(ctx context.Context, client *Client) error { _, err := client.Lock(ctx, "a"); return err },
		"renewal": func(ctx context.Context, client *Client) error {
			client.renew(ctx, &lease{name: "a", length: time.Minute})
			return ctx.Err()
		},
		"watch": func(ctx context.Context, client *Client) (err error) {
			for _, err = range client.Watch(ctx, "a") {
				break
			}
			return err
		},
	}
	for fault, bad := range map[string]dialer{"leaderless": to(leaderless(t)), "frozen": to(frozen(t)), "black hole": blackHole(t)} {
		for name, use := range uses {
			t.Run(fault+"/"+name, func(t *testing.T) {
				t.Parallel()
				client := balanced(t, bad, to(serve(t, script{"Watch": say(`{"locks":[{}]}`)})))
				wantError(t, use(within(t, long), client), nil)
			})
		}
	}
}

func TestOldConnectionOutlastsAnOutageInWhichNewOnesFail(t *testing.T) {
	t.Parallel()
	for name, broken := range map[string]dialer{
		"refused":    func(context.Context) (net.Conn, error) { return nil, errors.New("connection refused") },
		"closed":     func(context.Context) (net.Conn, error) { near, far := net.Pipe(); return near, far.Close() },
		"black hole": blackHole(t),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var failed atomic.Int32
			f := serve(t, script{"Lock": func(c call) string {
				if failed.Load() < 2 {
					return noLeader(c)
				}
				return granted
			}})
			client := balanced(t, func(ctx context.Context) (net.Conn, error) {
				if len(f.seen["Lock"]) == 0 {
					return to(f)(ctx)
				}
				failed.Add(1)
				return broken(ctx)
			})
			client.cluster.probeTimeoutMin = off
			mustLock(t, client)
		})
	}
}

func TestReconnectsArePacedAndOldConnectionsClose(t *testing.T) {
	t.Parallel()
	const lanes = 2 // the client has no watch
	f := leaderless(t)
	client, began := prompt(connect(t, f)), time.Now()
	waitUntil(t, client, 50, func() bool { return f.sockets.Load() >= 4 })
	want(t, int(f.sockets.Load()) <= lanes*(1+int(time.Since(began)/reconnectPause)), true)
	eventually(t, func() bool { return f.closed.Load() > 0 && f.sockets.Load()-f.closed.Load() <= 2*lanes })
}

func TestBlackHoledFirstEndpointIsPassedOver(t *testing.T) {
	t.Parallel()
	f := serve(t, nil)
	client := configure(t, Config{Endpoints: "127.0.0.1:1," + f.URL})
	client.cluster.staggerDelay = staggerDelay
	client.cluster.dialTCP = func(ctx context.Context, _, address string) (net.Conn, error) {
		if address == "127.0.0.1:1" {
			return blackHole(t)(ctx)
		}
		return to(f)(ctx)
	}
	_, err := client.TryLock(within(t, long), "a")
	wantError(t, err, nil)
}

func TestWaitLeavesASilentServerWithoutCancellingItsCall(t *testing.T) {
	t.Parallel()
	one := frozen(t)
	var first call
	var wasCancelled atomic.Bool
	seen := make(chan struct{})
	queued := func(c call) string { <-seen; return late(50*time.Millisecond, `{"queued":true}`)(c) }
	two := serve(t, script{"Lock": inTurn(queued, queued, func(call) string {
		wasCancelled.Store(first.http.Context().Err() != nil)
		return granted
	})})
	go func() { first = <-one.seen["Lock"]; close(seen) }()
	_, err := prompt(connect(t, one, two)).Lock(within(t, long), "a")
	wantError(t, err, nil)
	want(t, wasCancelled.Load(), false)
	want(t, next(t, two.seen["Lock"]).ID, first.ID)
	next(t, first.http.Context().Done()) // the first call is canceled after the grant, when that is harmless
}

func TestLateGrantCountsFromItsOwnAttempt(t *testing.T) {
	t.Parallel()
	two := serve(t, script{"Lock": never})
	arrived := make(chan time.Duration, 10)
	one := serve(t, script{"probe": noLeader, "Lock": inTurn(func(call) string {
		arrived <- now()
		<-two.seen["Lock"]
		return granted
	}, never)})
	lock := mustLock(t, prompt(connect(t, one, two)))
	want(t, lock.leases[0].start <= next(t, arrived), true)
	want(t, len(one.seen["Unlock"])+len(two.seen["Unlock"]), 0)
}

func TestRefusedTryTakesBackItsOpenAttempt(t *testing.T) {
	t.Parallel()
	one := frozen(t)
	two := serve(t, script{"Lock": func(c call) string {
		for len(one.seen["Lock"]) == 0 && sleep(c.http.Context(), time.Millisecond) { // the first attempt may be slow to arrive
		}
		return `{"holder":"ann"}`
	}})
	_, err := prompt(connect(t, one, two)).TryLock(t.Context(), "a")
	wantError(t, err, ErrNotAcquired)
	want(t, next(t, two.seen["Unlock"]).ID, next(t, one.seen["Lock"]).ID)
}

func TestWaitersShareProbesAndAnIdleClientSendsNone(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Lock": never, "probe": refuse("permission_denied", "", "", "")})
	client, began := prompt(connect(t, f)), time.Now()
	waitUntil(t, client, 20, func() bool { return len(f.seen["probe"]) >= 2 })
	want(t, len(f.seen["probe"]) <= 1+int(time.Since(began)/probeTimeoutMin), true)
	want(t, next(t, f.seen["probe"]).Name, "a")
	eventually(t, func() bool {
		probes := len(f.seen["probe"])
		time.Sleep(3 * probeTimeoutMin)
		return len(f.seen["probe"]) == probes
	})
}

func TestProbesAdaptToASlowNetwork(t *testing.T) {
	t.Parallel()
	slow := late(1500*time.Millisecond, `{"locks":[{}]}`)
	// A watch is canceled when a probe fails, so it starts only once the probe timeout has adapted.
	client := prompt(connect(t, serve(t, script{"Watch": slow, "probe": slow})))
	err := errSilent
	for _, err = range client.Watch(within(t, long), "a") {
		break
	}
	wantError(t, err, nil)
}

func TestReadOutlastsAFailedProbe(t *testing.T) {
	t.Parallel()
	retried := make(chan struct{})
	f := serve(t, script{"probe": never, "GetLock": inTurn(
		func(call) string { <-retried; return `{"queueLength":7}` },
		func(c call) string { close(retried); return never(c) },
		never)})
	info, err := prompt(connect(t, f)).Get(t.Context(), "a")
	want(t, [2]any{info.Waiters, err}, [2]any{7, nil})
}

// mutable is a socket that can be muted, which discards its writes.
type mutable struct {
	net.Conn
	isMuted *atomic.Bool
}

func (m mutable) Write(data []byte) (int, error) {
	if m.isMuted.Load() {
		return len(data), nil
	}
	return m.Conn.Write(data)
}

func TestPingsEndAWatchAtAFrozenServer(t *testing.T) {
	t.Parallel()
	one := serve(t, script{"Watch": func(c call) string {
		c.writer.Write([]byte(`{"locks":[{}]}` + "\n"))
		c.writer.(interface{ Flush() }).Flush()
		return never(c)
	}})
	isMuted := new(atomic.Bool)
	client := balanced(t, func(ctx context.Context) (net.Conn, error) {
		socket, err := to(one)(ctx)
		return mutable{socket, isMuted}, err
	}, to(serve(t, script{"Watch": say(`{"locks":[{"queueLength":1}]}`)})))
	client.cluster.silenceLimit = off
	for info, err := range client.Watch(within(t, long), "a") {
		wantError(t, err, nil)
		if isMuted.Store(true); info.Waiters == 1 {
			break
		}
	}
}
