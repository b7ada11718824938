package raftlock

import (
	"context"
	"slices"
	"sync"
)

// asyncReleasesMax bounds the pending releases, so that a few round trips complete them all when
// the client closes.
const asyncReleasesMax = 4 * upkeepMax

// AsyncRelease makes [Lock.Release] and [Client.Do] return without waiting for the cluster to
// confirm the release, which is retried in the background for up to 5 seconds. They then report
// [ErrLost] only if the client already knew of the loss.
//
// The client's next acquisition of the same lock name waits for the release, and so does
// [Client.Close]. Marking work done always waits for the cluster, as does any release while 1,024
// others are pending.
func AsyncRelease() Option { return func(t *terms) { t.asyncRelease = true } }

// asyncReleases are the releases that are pending in the background. Each is a channel that is
// closed when it ends.
type asyncReleases struct {
	mu     sync.Mutex
	count  int
	byName map[string][]chan struct{} // a shared lock or a semaphore may have several
}

// start runs release in the background, unless too many are pending. It reports whether it did.
func (r *asyncReleases) start(leases []*lease, release func() error) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.count == asyncReleasesMax {
		return false
	} else if r.byName == nil {
		r.byName = map[string][]chan struct{}{}
	}
	r.count++
	done := make(chan struct{})
	for _, l := range leases {
		r.byName[l.name] = append(r.byName[l.name], done)
	}
	go func() {
		release()
		r.remove(leases, done)
	}()
	return true
}

func (r *asyncReleases) remove(leases []*lease, done chan struct{}) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.count--
	for _, l := range leases {
		r.byName[l.name] = slices.DeleteFunc(r.byName[l.name], func(other chan struct{}) bool {
			return other == done
		})
		if len(r.byName[l.name]) == 0 {
			delete(r.byName, l.name)
		}
	}
	close(done)
}

// await waits until the currently pending releases of names have finished, or until ctx is done.
func (r *asyncReleases) await(ctx context.Context, names []string) {
	var pending []chan struct{}
	r.mu.Lock()
	for _, name := range names {
		pending = append(pending, r.byName[name]...)
	}
	r.mu.Unlock()
	for _, done := range pending {
		select {
		case <-done:
		case <-ctx.Done():
		}
	}
}
