// Package raftlocktest provides test support for code that uses raftlock. [Stub] needs no server
// and is controlled by the test. [Server] is a real server, for tests of contention, queues and
// done marks.
package raftlocktest

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"

	"raftlock"
	"raftlock/internal/seam"
)

// Stub is a [raftlock.Locker] without a server. It grants every lock that is not denied, even one
// that another caller holds, with increasing fencing tokens. It keeps no done marks, so Once and
// Every run their work each time. Its locks and events behave like the real client's. A Stub is
// safe for concurrent use.
//
// Leases and [raftlock.MaxHold] run on the system's clock, even inside a testing/synctest bubble.
// To simulate an expired lease, call [Stub.Lose].
type Stub struct {
	raftlock.Locker
	close   func() error
	cluster *cluster
}

// NewStub returns a stub that uses the TTL, MaxHold, Logger and Hook of config. It panics if they
// are invalid.
func NewStub(config raftlock.Config) *Stub {
	c := &cluster{denied: map[string]chan struct{}{}, holds: map[uint64]seam.Hold{}}
	created, err := seam.NewClient(config, c)
	if err != nil {
		panic(err)
	}
	client := created.(*raftlock.Client)
	return &Stub{client, client.Close, c}
}

// Deny makes the lock unavailable until [Stub.Grant] is called. TryLock and calls with
// [raftlock.Wait] fail immediately with [raftlock.ErrNotAcquired], and report
// [raftlock.EventFailed]. Other calls wait. Current holders are not affected.
func (s *Stub) Deny(name string) {
	s.cluster.mu.Lock()
	defer s.cluster.mu.Unlock()
	if s.cluster.denied[name] == nil {
		s.cluster.denied[name] = make(chan struct{})
	}
}

// Grant undoes [Stub.Deny].
func (s *Stub) Grant(name string) {
	s.cluster.mu.Lock()
	defer s.cluster.mu.Unlock()
	if granted := s.cluster.denied[name]; granted != nil {
		close(granted)
		delete(s.cluster.denied, name)
	}
}

// Lose makes the lock's current holders lose it, with the cause [raftlock.CauseExpired]. It waits
// up to 5 seconds for the hook to receive the event.
func (s *Stub) Lose(name string) {
	for token, hold := range s.cluster.holdsOf(name) {
		hold.Lose(name)
		s.cluster.Forget(token)
	}
}

// IsHeld reports whether the lock has been acquired, and has not been released or lost since.
func (s *Stub) IsHeld(name string) bool {
	for _, hold := range s.cluster.holdsOf(name) {
		if hold.IsHeld() {
			return true
		}
	}
	return false
}

// Close is like [raftlock.Client.Close], but waits only 1 second for the release of a lock from
// Lock or TryLock. When it returns, the hook has received all events.
func (s *Stub) Close() error { return s.close() }

// lastToken is shared by all stubs, because a fenced resource can outlive one test's stub.
var lastToken atomic.Uint64

// cluster is the stub as the client sees it.
type cluster struct {
	mu     sync.Mutex
	denied map[string]chan struct{} // closed by Grant
	holds  map[uint64]seam.Hold
}

func (c *cluster) Acquire(ctx context.Context, names []string, waits bool) (uint64, error) {
	for {
		token, denied, granted := c.try(names)
		if granted == nil {
			return token, nil
		} else if !waits {
			return 0, raftlock.NewBusyError(denied, "stub")
		}
		select {
		case <-granted:
		case <-ctx.Done():
			return 0, ctx.Err()
		}
	}
}

// try returns a new fencing token, or else a denied lock name and a channel that Grant closes.
func (c *cluster) try(names []string) (token uint64, denied string, granted <-chan struct{}) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, name := range names {
		if granted := c.denied[name]; granted != nil {
			return 0, name, granted
		}
	}
	return lastToken.Add(1), "", nil
}

func (c *cluster) Track(token uint64, hold seam.Hold) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.holds[token] = hold
}

func (c *cluster) Forget(token uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.holds, token)
}

func (c *cluster) holdsOf(name string) map[uint64]seam.Hold {
	c.mu.Lock()
	defer c.mu.Unlock()
	holds := map[uint64]seam.Hold{}
	for token, hold := range c.holds {
		if slices.Contains(hold.Names, name) {
			holds[token] = hold
		}
	}
	return holds
}
