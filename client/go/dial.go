package raftlock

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
	// redialDelay is when a dial that hangs gets another one beside it: a load balancer may have chosen a frozen server.
	redialDelay = time.Second
	dialLimit   = 4 * time.Second // TCP and TLS, without the lookup; enough for two lost packets
)

// dial opens a socket, which closes with the connection at the latest. The first dial that ends decides.
func (c *cluster) dial(conn *connection) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(conn.life, dialLimit)
	defer cancel()
	type outcome struct {
		socket net.Conn
		err    error
	}
	first, decided := make(chan outcome), make(chan struct{})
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

// dialOnce requires that the server's certificate names the endpoint's host, or the configured name.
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
