package raftlock

// This file resolves the endpoints' DNS names in the background, and keeps the list of servers up
// to date with the results.

import (
	"context"
	"net/netip"
	"slices"
	"time"
)

const (
	lookupInterval = time.Second      // an outage must not flood the name server
	lookupLimit    = 30 * time.Second // a dead name server costs 5 s for each search domain
)

type dnsName struct {
	endpoint
	looking bool
	due     time.Duration // the earliest time for the next lookup; 0 until the first has finished
	failure error         // the error of the last lookup
}

// isUnresolved reports whether the first lookup has not finished yet.
func (n *dnsName) isUnresolved() bool { return n.due == 0 }

// lookUp resolves the DNS names again, in the background. The known addresses are used meanwhile.
func (c *cluster) lookUp() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, name := range c.names {
		if name.looking || now() < name.due {
			continue
		}
		name.looking = true
		go func() {
			ctx, cancel := context.WithTimeout(c.connected, lookupLimit)
			defer cancel()
			ips, err := c.resolve(ctx, "ip", name.host)
			c.mu.Lock()
			defer c.mu.Unlock()
			name.looking = false
			name.due = now() + lookupInterval
			name.failure = err
			if err == nil {
				c.setAddresses(name.endpoint, ips)
			}
			c.announce()
		}()
	}
}

// awaitAddress waits until an address is known, the running lookups have failed, or ctx is done.
// Calls start their timeouts afterwards, because one dead name server can make a lookup take longer
// than a call's timeout.
func (c *cluster) awaitAddress(ctx context.Context) {
	if c.count() > 0 && !c.isResolving() {
		return
	}
	began := now()
	c.lookUp()
	for ctx.Err() == nil {
		c.mu.Lock()
		isRunning := func(name *dnsName) bool { return name.looking && name.due <= began }
		waits := len(c.servers) == 0 && slices.ContainsFunc(c.names, isRunning)
		changed := c.changed
		c.mu.Unlock()
		if !waits {
			return
		}
		select {
		case <-changed:
		case <-ctx.Done():
		}
	}
}

// isResolving reports whether any DNS name is still waiting for its first lookup.
func (c *cluster) isResolving() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.ContainsFunc(c.names, (*dnsName).isUnresolved)
}

// setAddresses replaces the addresses of an endpoint. The caller must hold c.mu.
func (c *cluster) setAddresses(e endpoint, ips []netip.Addr) {
	for i := range ips {
		ips[i] = ips[i].Unmap()
		address := netip.AddrPortFrom(ips[i], e.port)
		if !slices.ContainsFunc(c.servers, func(s *server) bool { return s.address == address }) {
			c.servers = append(c.servers, &server{endpoint: e, address: address})
		}
	}
	c.servers = slices.DeleteFunc(c.servers, func(s *server) bool {
		return s.endpoint == e && !slices.Contains(ips, s.address.Addr())
	})
	if !slices.Contains(c.servers, c.current) && len(c.servers) > 0 {
		c.current = c.servers[0]
	}
}
