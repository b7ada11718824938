package raftlock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	lookupInterval = time.Second      // an outage must not flood the name server
	lookupLimit    = 15 * time.Second // lets the resolver try three name servers
	// upkeepMax is how many renewals, and how many releases, are under way to a server. That is enough for 1,000 in a
	// second if each takes a quarter of it.
	upkeepMax = 256
)

var errForeign = errors.New("it belongs to another cluster")

// cluster knows the servers, which one is in use, and whether they belong together.
type cluster struct {
	credentials
	connected  context.Context
	disconnect context.CancelFunc
	held       atomic.Int64 // locks of this client

	mu      sync.Mutex
	names   []*dnsName
	servers []*server
	current *server
	id      string // empty until a server was reached
}

// server is one address of an endpoint.
type server struct {
	endpoint endpoint
	address  netip.AddrPort
	// Renewals and releases have their own connection, so that waits cannot starve them.
	calls, upkeep *connection
	slots         map[string]chan struct{} // by method, so that releases cannot starve renewals either
	noPartsUntil  atomic.Int64             // it has refused answerMs
	waitMax       atomic.Int64             // 0 until it has refused a wait as too long

	// Guarded by the cluster's mutex.
	named   string // the cluster of its last answer; empty if it was silent since
	failure error
}

type dnsName struct {
	endpoint
	looking bool
	due     time.Duration
	failure error // why it has no address
}

func newCluster(endpoints []endpoint, credentials credentials) *cluster {
	c := &cluster{credentials: credentials}
	c.connected, c.disconnect = context.WithCancel(context.Background())
	for _, e := range endpoints {
		if ip, err := netip.ParseAddr(e.host); err == nil {
			c.setAddresses(e, []netip.Addr{ip})
		} else {
			c.names = append(c.names, &dnsName{endpoint: e, failure: errors.New("its addresses are not known yet")})
		}
	}
	return c
}

// lookUp resolves the names anew, in the background. The known addresses are used meanwhile.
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
			ips, err := net.DefaultResolver.LookupNetIP(ctx, "ip", name.host)
			c.mu.Lock()
			defer c.mu.Unlock()
			name.looking, name.due, name.failure = false, now()+lookupInterval, err
			if err == nil {
				c.setAddresses(name.endpoint, ips)
			}
		}()
	}
}

// setAddresses needs the mutex.
func (c *cluster) setAddresses(e endpoint, ips []netip.Addr) {
	for i := range ips {
		ips[i] = ips[i].Unmap()
		address := netip.AddrPortFrom(ips[i], e.port)
		if !slices.ContainsFunc(c.servers, func(s *server) bool { return s.address == address }) {
			c.servers = append(c.servers, &server{
				endpoint: e,
				address:  address,
				calls:    newConnection(c.connected, e.host, c.tls),
				upkeep:   newConnection(c.connected, e.host, c.tls),
				slots:    map[string]chan struct{}{"Renew": make(chan struct{}, upkeepMax), "Unlock": make(chan struct{}, upkeepMax)},
			})
		}
	}
	c.servers = slices.DeleteFunc(c.servers, func(s *server) bool { return s.endpoint == e && !slices.Contains(ips, s.address.Addr()) })
	if !slices.Contains(c.servers, c.current) && len(c.servers) > 0 {
		c.current = c.servers[0]
	}
}

// pick returns the server in use, or the one so many places after it, and how many there are.
func (c *cluster) pick(skip int) (*server, int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.after(skip), len(c.servers)
}

// after needs the mutex.
func (c *cluster) after(skip int) *server {
	if len(c.servers) == 0 {
		return nil
	}
	return c.servers[(slices.Index(c.servers, c.current)+skip)%len(c.servers)]
}

// failed leaves s. Many failures of one server move on only once.
func (c *cluster) failed(s *server, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s.failure = err
	if !errors.Is(err, errForeign) && refusal(err).Code == "" {
		s.named = ""
	}
	if c.current == s {
		c.current = c.after(1)
	}
}

// admit reports whether an answer of s, which names the cluster id, counts.
func (c *cluster) admit(s *server, id string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	s.named, s.failure = id, nil
	if c.id == "" || c.id != id && c.held.Load() == 0 && c.mostName(id) {
		c.id = id
	}
	return c.id == id
}

// mostName reports whether all servers were asked, most name this cluster, and none another. So one server that was
// set up anew takes no client away. It needs the mutex.
func (c *cluster) mostName(id string) bool {
	lead := 0
	for _, s := range c.servers {
		// A name such as localhost has two addresses for one server, which may listen on one of them.
		isTwin := func(other *server) bool {
			return other.named == id && other.endpoint == s.endpoint && other.address.Addr().Is4() != s.address.Addr().Is4()
		}
		switch {
		case s.named == id:
			lead++
		case s.named != "" || s.failure == nil:
			return false
		case !slices.ContainsFunc(c.servers, isTwin):
			lead--
		}
	}
	for _, name := range c.names {
		if name.failure != nil {
			lead--
		}
	}
	return lead > 0
}

func (c *cluster) identity() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.id
}

// unavailable names each endpoint, and why it does not serve.
func (c *cluster) unavailable() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	var causes []string
	for _, s := range c.servers {
		causes = append(causes, fmt.Sprintf("%v: %v", s.endpoint, cmp.Or(s.failure, errSilent)))
	}
	for _, name := range c.names {
		if name.failure != nil {
			causes = append(causes, fmt.Sprintf("%v: %v", name.endpoint, name.failure))
		}
	}
	if c.id == "" && c.tls == nil && slices.ContainsFunc(c.servers, (*server).mayWantTLS) {
		causes = append(causes, "servers with TLS need Config.TLS or RAFTLOCK_TLS")
	}
	return fmt.Errorf("%w: %s", ErrUnavailable, strings.Join(causes, "; "))
}

// mayWantTLS reports whether s took the connection, and then spoke no HTTP. It needs the cluster's mutex.
func (s *server) mayWantTLS() bool {
	var network *net.OpError
	if errors.As(s.failure, &network) && network.Op == "dial" {
		return false
	}
	return s.failure != nil && !errors.Is(s.failure, errNotRaftLock) && refusal(s.failure).Code == ""
}
