package raftlock

// These tests pin the order in which a call tries the servers A, B and C. JavaScript and Java have
// the same six cases, in server-order.test.mjs and ServerOrderChecks.java. Change them together.

import (
	"context"
	"net"
	"strings"
	"sync"
	"testing"
)

// attempts scripts the responses to Lock attempts, whichever server gets them, and records their
// order. Once the responses are used up, every attempt succeeds.
type attempts struct {
	mu        sync.Mutex
	responses []func(call) string
	order     string
}

func respondWith(responses ...func(call) string) *attempts {
	return &attempts{responses: responses}
}

// at returns the Lock handler for the server with this name.
func (a *attempts) at(name string) func(call) string {
	return func(c call) string { return a.record(name)(c) }
}

func (a *attempts) record(name string) (response func(call) string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.order += name
	if len(a.responses) == 0 {
		return say(granted)
	}
	response = a.responses[0]
	a.responses = a.responses[1:]
	return response
}

// serve starts a server for each name.
func (a *attempts) serve(t *testing.T, names ...string) (servers []*fake) {
	for _, name := range names {
		servers = append(servers, serve(t, script{"Lock": a.at(name)}))
	}
	return servers
}

// ofLock acquires a lock, and returns the servers that got an attempt, in order.
func (a *attempts) ofLock(t *testing.T, client *Client) string {
	t.Helper()
	mustLock(t, client)

	a.mu.Lock()
	defer a.mu.Unlock()
	order := a.order
	a.order = ""
	return order
}

// freezing returns a client whose first server freezes at the first attempt, and responds to no
// probe. Only that attempt can time out, however slow the machine is.
func freezing(t *testing.T, a *attempts) *Client {
	var client *Client
	ready := make(chan struct{})
	freeze := func(c call) string {
		<-ready
		respond := a.record("A")
		if c.number > 1 {
			return respond(c)
		}
		client.cluster.latency.Store(0)
		return never(c)
	}
	first := serve(t, script{"Lock": freeze, "probe": never})
	others := a.serve(t, "B", "C")
	client = prompt(connect(t, first, others[0], others[1]))

	// The probe timeout follows the latency estimate, which can be changed while a call runs.
	client.cluster.latency.Store(int64(off))
	client.cluster.dialTCP = func(ctx context.Context, network, address string) (net.Conn, error) {
		if address != first.Listener.Addr().String() {
			client.cluster.latency.Store(int64(off))
		}
		return new(net.Dialer).DialContext(ctx, network, address)
	}
	close(ready)
	return client
}

// refusing returns an address that refuses connections. It is the local end of a connection to f,
// so no other test can listen there.
func refusing(t *testing.T, f *fake) string {
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}}
	socket, err := dialer.Dial("tcp", f.Listener.Addr().String())
	wantError(t, err, nil)
	t.Cleanup(func() { socket.Close() })
	return socket.LocalAddr().String()
}

// The clients differ in how long they skip A, and all are right. Go and JavaScript skip it for a
// second. Java skips it until it responds to a probe.
func TestOrderWhenAServerIsFrozen(t *testing.T) {
	t.Parallel()
	a := respondWith(never, noLeader, noLeader, noLeader, noLeader)
	client := freezing(t, a)
	client.cluster.avoidFrozen = off

	want(t, a.ofLock(t, client), "ABCBCB")
	client.cluster.latency.Store(int64(off)) // the grant has lowered the estimate
	want(t, a.ofLock(t, client), "B")
}

func TestOrderWhenAServerIsRefusingConnections(t *testing.T) {
	t.Parallel()
	a := respondWith(noLeader, noLeader)
	others := a.serve(t, "B", "C")
	endpoints := []string{refusing(t, others[0]), others[0].URL, others[1].URL}
	client := configure(t, Config{Endpoints: strings.Join(endpoints, ",")})

	want(t, a.ofLock(t, client), "BCB")
	want(t, a.ofLock(t, client), "B")
}

func TestOrderWhenAServerIsWithoutALeader(t *testing.T) {
	t.Parallel()
	a := respondWith(noLeader, noLeader, noLeader, noLeader)
	client := connect(t, a.serve(t, "A", "B", "C")...)

	want(t, a.ofLock(t, client), "ABCAB")
	want(t, a.ofLock(t, client), "B")
}

// Only the rejected call moves on. It does not return to A early when B fails.
func TestOrderWhenAServerIsQueueBusy(t *testing.T) {
	t.Parallel()
	busy := refuse("unavailable", "QUEUE_BUSY", "", "0.050s")
	a := respondWith(busy, noLeader, busy, busy)
	client := connect(t, a.serve(t, "A", "B", "C")...)

	want(t, a.ofLock(t, client), "ABCAB")
	want(t, a.ofLock(t, client), "A")
}

func TestOrderWhenAServerIsRateLimited(t *testing.T) {
	t.Parallel()
	limited := refuse("resource_exhausted", "RATE_LIMITED", "", "0.050s")
	a := respondWith(limited, limited)
	client := connect(t, a.serve(t, "A", "B", "C")...)

	want(t, a.ofLock(t, client), "AAA")
	want(t, a.ofLock(t, client), "A")
}

// A's error tells the client its cluster ID, so B's grant does not count.
func TestOrderWhenAServerIsOfAnotherCluster(t *testing.T) {
	t.Parallel()
	a := respondWith(noLeader, from("theirs", granted))
	client := connect(t, a.serve(t, "A", "B", "C")...)

	want(t, a.ofLock(t, client), "ABC")
	want(t, a.ofLock(t, client), "C")
}

func TestServerThatWasFrozenIsTriedAgain(t *testing.T) {
	t.Parallel()
	first := serve(t, script{"Lock": inTurn(never, say(granted)), "probe": never})
	mustLock(t, prompt(connect(t, first, leaderless(t), leaderless(t))))
}
