package raftlock

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"net/http/httptrace"
	"sync"
	"sync/atomic"
	"time"
)

const (
	pingLimit = 2 * time.Second  // of silence before a ping, and for its answer: a frozen server is found in 4 s
	dialLimit = 4 * time.Second  // with the TLS handshake; enough for two lost packets
	idleLimit = 90 * time.Second // closes the connections to servers that are not used any more
)

// connection is HTTP/2 to one server. It is replaced when it is dead. It knows no proxies and no redirects.
type connection struct {
	transport *http.Transport
	// gate lets one request at a time look for a socket. Otherwise net/http dials once for each request of a burst.
	gate chan struct{}
}

// unsentError is the failure of a request that no server has seen.
type unsentError struct{ error }

func (e unsentError) Unwrap() error { return e.error }

// newConnection does not dial yet. Its sockets are closed when life ends. The server's certificate must name host.
func newConnection(life context.Context, host string, settings func() *tls.Config) *connection {
	var dialing sync.Mutex
	// A dial outlives its request, so that short attempts get through on a slow network.
	dial := func(_ context.Context, network, address string) (net.Conn, error) {
		if !dialing.TryLock() {
			return nil, errors.New("still connecting")
		}
		defer dialing.Unlock()
		ctx, cancel := context.WithTimeout(life, dialLimit)
		defer cancel()
		raw, err := new(net.Dialer).DialContext(ctx, network, address)
		if err != nil {
			return nil, err
		}
		plain := &socket{raw, context.AfterFunc(life, func() { raw.Close() })}
		if settings == nil {
			return plain, nil
		}
		config := settings().Clone()
		config.ServerName = host
		secure := tls.Client(plain, config)
		if err := secure.HandshakeContext(ctx); err != nil {
			plain.Close()
			return nil, err
		}
		return secure, nil
	}
	var protocols http.Protocols
	protocols.SetHTTP2(settings != nil)
	protocols.SetUnencryptedHTTP2(settings == nil)
	return &connection{gate: make(chan struct{}, 1), transport: &http.Transport{
		Protocols:          &protocols,
		HTTP2:              &http.HTTP2Config{SendPingTimeout: pingLimit, PingTimeout: pingLimit, WriteByteTimeout: 2 * pingLimit},
		DialContext:        dial,
		DialTLSContext:     dial,
		IdleConnTimeout:    idleLimit,
		DisableCompression: true,
	}}
}

func (c *connection) roundTrip(ctx context.Context, request *http.Request) (*http.Response, error) {
	select {
	case c.gate <- struct{}{}:
	case <-ctx.Done():
		return nil, unsentError{errSilent}
	}
	next := sync.OnceFunc(func() { <-c.gate })
	defer next()
	var connected atomic.Bool
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { connected.Store(true); next() }}
	response, err := c.transport.RoundTrip(request.WithContext(httptrace.WithClientTrace(ctx, trace)))
	if err != nil && ctx.Err() != nil {
		err = errSilent
	}
	if err != nil && !connected.Load() {
		err = unsentError{err}
	}
	return response, err
}

// socket takes back its registration with the client's life when it is closed.
type socket struct {
	net.Conn
	unregister func() bool
}

func (s *socket) Close() error {
	s.unregister()
	return s.Conn.Close()
}
