package raftlock

// This file has the HTTP/2 connection to one server, which stays open for as long as a call uses
// it.

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/http"
	"net/http/httptrace"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// pingLimit is the idle time before a ping, and its timeout: detects a frozen server in 4 s.
	pingLimit = 2 * time.Second
	// watchPingAfter is the idle time before a ping on a connection for watches. That ping has the
	// timeout of a probe, so it detects a frozen server in 1.5 s.
	watchPingAfter = time.Second
	idleLimit      = 90 * time.Second // closes the connections to servers that are not used any more
	// unusedLimit closes a socket that no request has claimed. Servers close it after 5 s without a
	// request.
	unusedLimit = 2 * time.Second
)

// connection is an HTTP/2 connection to one server. It ignores proxy settings and does not follow
// redirects.
//
// A retired connection accepts no new calls, and closes when its last user leaves. Closing it
// earlier would cancel its open Lock calls, which would lose their queue positions.
type connection struct {
	server    *server
	link      *link
	transport *http.Transport
	// gate lets one request at a time look for a socket. Otherwise net/http dials once for each
	// request of a burst.
	gate chan struct{}
	// slots is a semaphore per method, so that releases cannot starve renewals.
	slots    map[string]chan struct{}
	batchers map[string]*batcher // by method
	// The server rejected Batch, so it is not used until this time.
	noBatchUntil atomic.Int64
	life         context.Context // canceling it closes the sockets
	close        context.CancelFunc
	began        time.Duration // when the first dial started
	// hasResponded means that a server of the client's cluster has responded, even if with an
	// error.
	hasResponded atomic.Bool
	// isDialing is set while net/http waits for another socket, and lastDialEnd is when it last
	// stopped waiting, on the awake() clock.
	isDialing   atomic.Bool
	lastDialEnd atomic.Int64
	health

	mu sync.Mutex
	// dialed is when the first dial succeeded, or 0; written under the cluster's mutex too.
	dialed  time.Duration
	unused  net.Conn // the first socket, until the transport claims it
	sockets int      // net/http opens another one when a socket has its maximum of streams
	users   int
	retired time.Duration // when the connection was retired, or 0
}

// unsentError is the failure of a request that no server has executed.
type unsentError struct{ error }

func (e unsentError) Unwrap() error { return e.error }

// newConnection starts to dial. The dial outlives the call that needs it, so that short calls get
// through on a slow network.
func (c *cluster) newConnection(s *server, over lane) *connection {
	conn := &connection{
		server: s,
		link:   &s.links[over],
		gate:   make(chan struct{}, 1),
		slots: map[string]chan struct{}{
			"Renew":  make(chan struct{}, upkeepMax),
			"Unlock": make(chan struct{}, upkeepMax),
		},
		began: now(),
	}
	conn.life, conn.close = context.WithCancel(c.connected)
	conn.batchers = c.newBatchers(conn)
	conn.pending = map[*request]struct{}{}
	conn.trusted, conn.distrust = context.WithCancel(context.Background())
	socket := func(context.Context, string, string) (net.Conn, error) {
		if first := conn.claimUnused(); first != nil {
			return first, nil
		} else if conn.isDialing.Swap(true) {
			return nil, errors.New("still connecting")
		}
		defer func() {
			conn.lastDialEnd.Store(int64(awake()))
			conn.isDialing.Store(false)
		}()
		return c.dial(conn)
	}
	var protocols http.Protocols
	protocols.SetHTTP2(c.tls != nil)
	protocols.SetUnencryptedHTTP2(c.tls == nil)
	conn.transport = &http.Transport{
		Protocols: &protocols,
		HTTP2: &http.HTTP2Config{
			SendPingTimeout:  pingLimit,
			PingTimeout:      pingLimit,
			WriteByteTimeout: 2 * pingLimit,
		},
		DialContext:        socket,
		DialTLSContext:     socket,
		IdleConnTimeout:    idleLimit,
		DisableCompression: true,
	}
	go func() {
		first, err := c.dial(conn)
		if err != nil {
			c.failOver(s, err)
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		if err != nil {
			conn.retire()
		} else {
			if over == watches {
				// A new client knows only the latency of this dial. The transport is still unused.
				timeout := max(c.probeTimeout(), min(3*(now()-conn.began), pingLimit))
				conn.transport.HTTP2.SendPingTimeout = watchPingAfter
				conn.transport.HTTP2.PingTimeout = timeout
			}
			conn.established(first)
		}
		c.announce()
	}()
	return conn
}

func (c *connection) established(first net.Conn) {
	c.update(func() {
		c.dialed = now()
		c.unused = first
	})
	time.AfterFunc(unusedLimit, func() {
		if unused := c.claimUnused(); unused != nil {
			unused.Close()
		}
	})
}

func (c *connection) claimUnused() (first net.Conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	first = c.unused
	c.unused = nil
	return first
}

// hasDialedSince reports whether requests have had to wait for another socket since a time on the
// awake() clock.
func (c *connection) hasDialedSince(since time.Duration) bool {
	return c.isDialing.Load() || c.lastDialEnd.Load() > int64(since)
}

func (c *connection) isRetired() bool { return c.retiredAt() != 0 }

func (c *connection) retiredAt() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.retired
}

// tryUse adds a user if the connection is established and not retired.
func (c *connection) tryUse() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.dialed == 0 || c.retired != 0 {
		return false
	}
	c.users++
	return true
}

// use adds a user. The caller must already be one, so that the connection cannot have closed.
func (c *connection) use() { c.update(func() { c.users++ }) }

// endUse removes a user that use or tryUse has added.
func (c *connection) endUse() { c.update(func() { c.users-- }) }

func (c *connection) retire() { c.update(func() { c.retired = cmp.Or(c.retired, now()) }) }

// socketClosed retires a connection that has lost its last socket, so that the next call can race
// its dial against other servers.
func (c *connection) socketClosed() {
	c.update(func() {
		c.sockets--
		if c.sockets == 0 && c.dialed != 0 {
			c.retired = cmp.Or(c.retired, now())
		}
	})
}

func (c *connection) update(change func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change()
	if c.retired != 0 && c.users == 0 {
		c.close()
	}
}

func (c *connection) roundTrip(ctx context.Context, request *http.Request) (*http.Response, error) {
	select {
	case c.gate <- struct{}{}:
	case <-ctx.Done():
		return nil, unsentError{errSilent}
	}
	next := sync.OnceFunc(func() { <-c.gate })
	defer next()

	// The dial of a canceled request continues. Wait for its socket, because a second dial would
	// fail, and cause a failover.
	for c.isDialing.Load() {
		if !sleep(ctx, pauseMin) {
			return nil, unsentError{errSilent}
		}
	}

	var connected atomic.Bool
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) {
		connected.Store(true)
		next()
	}}
	response, err := c.transport.RoundTrip(
		request.WithContext(httptrace.WithClientTrace(ctx, trace)),
	)
	if err != nil && ctx.Err() != nil {
		err = errSilent
	}
	if err != nil && !connected.Load() {
		err = unsentError{err}
	}
	return response, err
}
