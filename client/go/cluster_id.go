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

	s.failure = fmt.Errorf("%w, %s (if the cluster was replaced, update the endpoints and restart this client)", errForeign, id)
	return s.failure
}

// majorityReports reports whether all servers have been tried, a majority report this cluster ID, and none reports another. So a single
// reinstalled server cannot draw the client to a different cluster. The caller must hold c.mu.
func (c *cluster) majorityReports(id string) bool {
	lead := 0
	for _, s := range c.servers {
		// A name such as localhost has an IPv4 and an IPv6 address for the same server, which may listen on only one of them.
		isTwin := func(other *server) bool {
			return other.reportedID == id && other.endpoint == s.endpoint && other.address.Addr().Is4() != s.address.Addr().Is4()
		}
		switch {
		case s.reportedID == id:
			lead++
		case s.reportedID != "" || s.failure == nil:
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
