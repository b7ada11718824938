package raftlock

// These tests check where watches open after the client has moved to the leader.

import (
	"fmt"
	"sync/atomic"
	"testing"
)

// trio is a client of the servers A, B and C. The test chooses which of them leads.
type trio struct {
	*Client
	locks      *attempts
	leader     atomic.Value // a server's name
	leaderless atomic.Value // the name of a server that rejects watches
}

// movedTrio returns a client that has started on A, and has moved to C.
func movedTrio(t *testing.T) *trio {
	r := &trio{locks: respondWith()}
	r.Client = connect(t, r.serve(t, "A"), r.serve(t, "B"), r.serve(t, "C"))
	r.moveTo(t, "C")
	return r
}

// serve starts a server whose watches report its name as the holder.
func (r *trio) serve(t *testing.T, name string) *fake {
	probe := func(c call) string {
		if c.http.Header.Get("Raftlock-No-Forward") != "" && r.leader.Load() != name {
			return refuse("unavailable", "NOT_LEADER", "", "")(c)
		}
		return "{}"
	}
	watch := func(c call) string {
		if r.leaderless.Load() == name {
			return noLeader(c)
		}
		const line = `{"locks":[{"resourceId":"a","holderCount":1,"holders":[{"owner":%q}]}]}`
		c.flush(fmt.Sprintf(line, name) + "\n")
		return never(c)
	}
	return serve(t, script{"Lock": r.locks.at(name), "probe": probe, "Watch": watch})
}

func (r *trio) moveTo(t *testing.T, leader string) {
	t.Helper()
	r.leader.Store(leader)
	r.cluster.mu.Lock()
	from := r.cluster.current
	r.cluster.mu.Unlock()

	r.cluster.findLeader("a", from)
	want(t, r.locks.ofLock(t, r.Client), leader)
}

// watched opens a watch, and returns the name of the server that serves it.
func (r *trio) watched(t *testing.T) string {
	t.Helper()
	for info, err := range r.Watch(within(t, long), "a") {
		wantError(t, err, nil)
		return info.Holders[0].Owner
	}
	return ""
}

// watchedAll is like watched, for a prefix watch.
func (r *trio) watchedAll(t *testing.T) string {
	t.Helper()
	for change, err := range r.WatchAll(within(t, long), "") {
		wantError(t, err, nil)
		return change.Holders[0].Owner
	}
	return ""
}

func TestNewWatchesStayOnTheEarlierServer(t *testing.T) {
	t.Parallel()
	r := movedTrio(t)

	want(t, r.watched(t), "A")
	want(t, r.watchedAll(t), "A")
	want(t, r.locks.ofLock(t, r.Client), "C")
}

func TestWatchesFailOverWithoutMovingOtherCalls(t *testing.T) {
	t.Parallel()
	r := movedTrio(t)

	r.leaderless.Store("A")
	want(t, r.watched(t), "B")
	r.leaderless.Store("")
	want(t, r.watched(t), "B")
	want(t, r.locks.ofLock(t, r.Client), "C")
}

func TestNewWatchesLeaveAServerThatBecomesTheLeader(t *testing.T) {
	t.Parallel()
	r := movedTrio(t)

	r.moveTo(t, "B")
	want(t, r.watched(t), "A")
	r.moveTo(t, "A")
	want(t, r.watched(t), "B")
}

func TestPrefixWatchProbesASilentServerWhileItOpens(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Watch": never})
	client := prompt(connect(t, f))
	go func() {
		for range client.WatchAll(t.Context(), "jobs/") {
		}
	}()

	want(t, next(t, f.seen["probe"]).Name, "jobs/")
}
