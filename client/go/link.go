package raftlock

import (
	"context"
	"slices"
	"time"
)

const (
	staggerDelay = 250 * time.Millisecond // then the next server is dialled too, as in RFC 8305
	// reconnectPause is how long a connection is used in spite of errors, so that an election causes no storm of handshakes.
	reconnectPause = 500 * time.Millisecond
	redialPause    = 50 * time.Millisecond // a failed dial is remembered, so that thousands of renewals do not each repeat it
)

// lane names one of the links to a server.
type lane int

const (
	calls  lane = iota
	upkeep      // renewals and releases have their own connection, so that waits cannot starve them
	laneCount
)

// link chooses the connection for new calls to one address. After an error it reconnects, because a load balancer may
// then choose another server. It keeps the old connection as a spare until the new one works: during a full outage, a
// Kubernetes Service refuses new connections. The cluster's mutex guards a link.
type link struct {
	primary, spare *connection
	promoted       time.Duration // when the spare last became the primary
}

// connect returns an established connection, which the caller must leave. It starts with the server in use, or the one
// skip places after it, and adds the next one whenever a dial fails or is slow. It fails if all dials fail, or after
// attemptLimit. The dials continue then.
func (c *cluster) connect(ctx context.Context, over lane, skip int) (*connection, error) {
	var end time.Duration // set only if there is a wait, because reading the clock is a system call
	for {
		conn, again, changed, err := c.race(over, skip)
		if conn != nil || err != nil {
			return conn, err
		} else if end == 0 {
			end = now() + attemptLimit
		} else if now() >= end {
			return nil, errSilent
		}
		select {
		case <-changed:
		case <-time.After(min(again, end) - now()):
		case <-ctx.Done():
			return nil, errSilent
		}
	}
}

// race is one step of connect. Without a connection or an error, the next step is due at the time again, or at a change.
func (c *cluster) race(over lane, skip int) (_ *connection, again time.Duration, changed <-chan struct{}, _ error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	first, isDialing := slices.Index(c.servers, c.current)+skip, false
	nth := func(i int) *server { return c.servers[(first+i)%len(c.servers)] }
	for i := range c.servers {
		conn := c.primary(nth(i), over)
		if conn.tryUse() {
			if skip == 0 {
				c.current = conn.server
			}
			return conn, 0, nil, nil
		} else if conn.isRetired() {
			continue
		} else if due := conn.began + c.staggerDelay; now() < due {
			return nil, due, c.changed, nil
		}
		isDialing = true
	}
	if !isDialing {
		return nil, 0, nil, errSilent
	}
	for i := range c.servers {
		if spare := nth(i).links[over].spare; spare != nil && spare.tryUse() {
			return spare, 0, nil, nil
		}
	}
	return nil, now() + staggerDelay, c.changed, nil // then the failed dials are repeated
}

// primary returns a connection that is established, is being dialled, or has failed just now. It needs the mutex.
func (c *cluster) primary(s *server, over lane) *connection {
	l := &s.links[over]
	switch old := l.primary; {
	case old != nil && !old.isRetired():
		if l.spare != nil && old.hasServed() {
			l.replaceSpare(nil)
		}
	case old != nil && l.spare != nil && !l.spare.isRetired():
		l.primary, l.spare, l.promoted = l.spare, nil, now()
	case old == nil || old.hasResponded.Load() || now() >= old.retiredAt()+redialPause:
		l.primary = c.newConnection(s, l)
	}
	return l.primary
}

// reconnect makes later calls use a new connection in place of conn.
func (c *cluster) reconnect(conn *connection) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch l := conn.link; {
	case !conn.hasResponded.Load():
		conn.retire()
	case conn == l.primary && now() >= max(conn.dialed, l.promoted)+reconnectPause:
		l.primary = nil
		l.replaceSpare(conn)
	}
}

func (l *link) replaceSpare(conn *connection) {
	if l.spare != nil {
		l.spare.retire()
	}
	l.spare = conn
}
