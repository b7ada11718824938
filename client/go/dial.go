package raftlock

// This file opens the TCP and TLS sockets of a connection.

import (
	"cmp"
	"context"
	"crypto/tls"
	"net"
	"strings"
	"sync"
	"time"
)

const (
	// redialDelay is how long a dial may hang before another starts in parallel. A load balancer
	// may have chosen a frozen server.
	redialDelay = time.Second
	dialLimit   = 4 * time.Second // covers TCP and TLS, but not DNS; enough for two lost packets
)

// dial opens a socket that is closed with conn at the latest. It returns the result of the first
// attempt to finish.
func (c *cluster) dial(conn *connection) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(conn.life, dialLimit)
	defer cancel()
	type outcome struct {
		socket net.Conn
		err    error
	}
	first := make(chan outcome)
	decided := make(chan struct{})
	defer close(decided)
	for {
		go func() {
			socket, err := c.dialOnce(ctx, conn)
			select {
			case first <- outcome{socket, err}:
			case <-decided:
				if err == nil {
					socket.Close()
				}
			}
		}()
		select {
		case o := <-first:
			return o.socket, o.err
		case <-time.After(redialDelay):
		}
	}
}

// dialOnce makes one attempt. With TLS, the server's certificate must match the endpoint's host or
// the configured ServerName.
func (c *cluster) dialOnce(ctx context.Context, conn *connection) (net.Conn, error) {
	raw, err := c.dialTCP(ctx, "tcp", conn.server.address.String())
	if err != nil {
		return nil, err
	}
	conn.update(func() { conn.sockets++ })
	unregister := context.AfterFunc(conn.life, func() { raw.Close() })
	plain := &socket{raw, sync.OnceFunc(func() { unregister(); conn.socketClosed() })}
	if c.tls == nil {
		return plain, nil
	}
	config := c.tls().Clone()
	host, _, _ := strings.Cut(conn.server.endpoint.host, "%") // certificates have no IPv6 zones
	config.ServerName = cmp.Or(config.ServerName, host)
	secure := tls.Client(plain, config)
	if err := secure.HandshakeContext(ctx); err != nil {
		plain.Close()
		return nil, err
	}
	return secure, nil
}

// socket tells its connection when it is closed.
type socket struct {
	net.Conn
	closed func()
}

func (s *socket) Close() error {
	s.closed()
	return s.Conn.Close()
}
