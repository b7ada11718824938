package raftlock

// This file checks that every response comes from the same cluster, because two clusters would
// each grant the same lock.

import (
	"errors"
	"fmt"
	"slices"
)

var errForeign = errors.New("server belongs to another cluster")

// checkClusterID records the cluster ID in a response from s, and returns errForeign unless it is
// the client's. The client adopts the first ID that it sees, and switches to another only while it
// holds no locks.
func (c *cluster) checkClusterID(s *server, id string) error {
	c.mu.Lock()
	defer c.mu.Unlock()

	s.reportedID = id
	s.failure = nil

	if c.id == "" {
		c.id = id
	}
	if c.id == id {
		return nil
	}

	// The cluster may have been replaced. The new one would not know the locks that are held.
	holdsNoLocks := c.held.Load() == 0
	if holdsNoLocks && c.majorityReports(id) {
		c.id = id
		return nil
	}

	s.failure = fmt.Errorf(
		"%w, %s (if the cluster was replaced, update the endpoints and restart this client)",
		errForeign,
		id,
	)
	return s.failure
}

// majorityReports reports whether all servers have been tried, a majority report this cluster ID,
// and none reports another. So a single reinstalled server cannot draw the client to a different
// cluster. The caller must hold c.mu.
func (c *cluster) majorityReports(id string) bool {
	agreeing := 0
	unreachable := 0

	for _, s := range c.servers {
		switch {
		case s.reportedID == id:
			agreeing++
		case s.reportedID != "":
			return false // s belongs to another cluster
		case s.failure == nil:
			return false // s has not been tried yet
		case !c.twinReports(s, id):
			unreachable++
		}
	}

	// A name that does not resolve stands for at least one server.
	for _, name := range c.names {
		if name.failure != nil {
			unreachable++
		}
	}

	return agreeing > unreachable
}

// twinReports reports whether the endpoint of s has reported this cluster ID over the other IP
// version. A name such as localhost has an IPv4 and an IPv6 address for the same server, which may
// listen on only one of them. The caller must hold c.mu.
func (c *cluster) twinReports(s *server, id string) bool {
	return slices.ContainsFunc(c.servers, func(other *server) bool {
		isOtherVersion := other.address.Addr().Is4() != s.address.Addr().Is4()
		return other.reportedID == id && other.endpoint == s.endpoint && isOtherVersion
	})
}

func (c *cluster) identity() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.id
}
