package raftlock

// This file decides whether a client with several addresses may use a single-server cluster.
// Servers that were started without seeds are separate clusters, and would each grant the lock.
//
// Until the client has a cluster ID, its requests ask such a server to execute nothing. So a
// cluster of several servers costs no extra round trip.

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"
)

// surveyLimit is how long the other addresses have to report their cluster IDs.
const surveyLimit = 500 * time.Millisecond

// noSingleServer marks the context of a request that a single server must not execute.
type noSingleServer struct{}

// singleServerError is the rejection of a request by the only server of a cluster.
type singleServerError struct {
	error
	clusterID string
}

func (e *singleServerError) Unwrap() error { return e.error }

// asSingleServer returns the singleServerError in err, or nil.
func asSingleServer(err error) *singleServerError {
	if err == nil {
		return nil // avoids the allocation below
	}
	var single *singleServerError
	errors.As(err, &single)
	return single
}

// strayError says why a single server is skipped.
type strayError string

func (e strayError) Error() string { return string(e) }

func (strayError) Unwrap() error { return errForeign }

// survey compares the cluster ID of a single server with those of the other addresses.
type survey struct {
	clusterID string
	done      chan struct{}
	conflict  error // valid once done is closed; nil if no address has reported another ID
}

// rejectsSingleServer reports whether a single server must not execute the next request.
func (c *cluster) rejectsSingleServer() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.id == "" && (c.endpointCount > 1 || len(c.servers) > 1)
}

// admitSingleServer adopts the cluster ID of s, or returns errForeign if another address belongs to
// another cluster.
func (c *cluster) admitSingleServer(ctx context.Context, s *server, id string) error {
	if v := c.surveyFor(s, id); v != nil {
		select {
		case <-v.done:
		case <-ctx.Done():
			return errSilent
		}
		if v.conflict != nil {
			return v.conflict
		}
	}
	return c.checkClusterID(s, id)
}

// surveyFor returns the survey of s, and starts one if there is none for this ID. It returns nil if
// the client has adopted a cluster ID in the meantime.
func (c *cluster) surveyFor(s *server, id string) *survey {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.id != "" {
		return nil
	}

	if s.survey == nil || s.survey.clusterID != id {
		v := &survey{clusterID: id, done: make(chan struct{})}
		s.survey = v
		go func() {
			v.conflict = c.findConflict(s, id)
			close(v.done)
		}()
	}
	return s.survey
}

// findConflict asks all addresses but that of single for their cluster IDs, and returns a
// strayError if one differs from id.
func (c *cluster) findConflict(single *server, id string) error {
	ctx, cancel := context.WithTimeout(c.connected, min(c.surveyLimit, c.connectTimeout/2))
	defer cancel()

	asked := map[*server]bool{single: true}
	outcomes := make(chan error)
	pending := 0
	for {
		c.mu.Lock()
		isResolving := slices.ContainsFunc(c.names, (*dnsName).isUnresolved)
		servers := slices.Clone(c.servers)
		changed := c.changed
		c.mu.Unlock()

		for _, s := range servers {
			if asked[s] {
				continue
			}
			asked[s] = true
			pending++
			go func() {
				select {
				case outcomes <- c.compareClusterID(ctx, s, id):
				case <-ctx.Done():
				}
			}()
		}
		if pending == 0 && !isResolving {
			return nil
		}

		select {
		case conflict := <-outcomes:
			if conflict != nil {
				return conflict
			}
			pending--
		case <-changed:
		case <-ctx.Done():
			return nil
		}
	}
}

// compareClusterID returns a strayError if s reports a cluster ID other than id. It does not adopt
// that ID.
func (c *cluster) compareClusterID(ctx context.Context, s *server, id string) error {
	// Probe a copy, so that a failed probe is not recorded.
	fresh := &server{endpoint: s.endpoint, address: s.address}
	defer func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		fresh.retire()
	}()

	conn, err := c.connectTo(ctx, fresh, calls)
	if err != nil {
		return nil
	}
	defer conn.endUse()

	ctx = context.WithValue(ctx, noForward{}, true)
	ctx = context.WithValue(ctx, noSingleServer{}, true)
	probe, _ := json.Marshal(request{Name: "probe", Token: 1}) // strings and numbers always marshal
	response, err := c.roundTrip(ctx, conn, "GetLock", probe)
	if err != nil {
		return nil
	}
	response.Body.Close()

	other := response.Header.Get(clusterIDHeader)
	if other == "" || other == id {
		return nil
	}
	return strayError(fmt.Sprintf(
		"server is alone in cluster %s, but %v belongs to cluster %s; start the servers as one cluster with --seeds, or list only one of them",
		id,
		s.address,
		other,
	))
}
