// Package seam lets raftlocktest run the real client without a cluster or the environment, while
// keeping the hooks for that out of the public API.
package seam

import "context"

// NewClient takes a raftlock.Config and returns a *raftlock.Client. Package raftlock sets it. It is
// untyped to avoid an import cycle.
var NewClient func(config any, cluster Cluster) (client any, err error)

// NewWithoutDefaults is like raftlock.New, but ignores the environment and needs an Owner.
var NewWithoutDefaults func(config any) (client any, err error)

// Cluster stands in for the servers.
type Cluster interface {
	// Acquire returns a fencing token for all of names. waits is true if the caller's wait has no
	// limit.
	Acquire(ctx context.Context, names []string, waits bool) (token uint64, err error)
	// Track reports the lock that has received token. It must not call the functions of any Hold.
	Track(token uint64, hold Hold)
	// Forget reports a release.
	Forget(token uint64)
}

// Hold is an acquired lock.
type Hold struct {
	Names  []string
	IsHeld func() bool
	Lose   func(name string) // returns when the hook has received the event
}
