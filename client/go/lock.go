package raftlock

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"sync"
	"time"
)

// clockInterval is how often a lock reads the clock, because timers do not count the machine's sleep.
const clockInterval = time.Second

// Lock is a held lock. Its lease is renewed in the background until the lock is released or lost. A Lock is safe for
// concurrent use.
type Lock struct {
	client   *Client
	ctx      context.Context // the holder's
	tell     context.CancelCauseFunc
	isAsync  bool // see AsyncRelease
	revoked  chan struct{}
	release  sync.Once
	released error // the outcome of that

	mu           sync.Mutex // never held during a call, so that the loss is never late
	leases       []*lease
	timer        *time.Timer
	stopRenewals context.CancelFunc // nil until the first renewal, which most locks never need
	ignoreClose  func() bool
	ended        bool
	loss         error
	revocation   Revocation
}

// Revocation describes who revoked a lock and why. Reason may be empty.
type Revocation struct{ By, Reason string }

// Lock acquires the named lock, waiting in FIFO order if it is unavailable. The caller must call [Lock.Release]. Locks
// are not reentrant.
//
// ctx applies only to the wait. If ctx is done first, the request leaves the queue, and the error wraps both ctx.Err()
// and its cause. The acquired lock has its own context, [Lock.Context].
func (c *Client) Lock(ctx context.Context, name string, options ...Option) (*Lock, error) {
	return c.hold(ctx, context.WithoutCancel(ctx), newTerms(name, options), func(l *Lock) {
		l.tell(ErrClosed)
		l.Release()
	})
}

// TryLock is like [Client.Lock] with Wait(0): it returns [ErrNotAcquired] if the lock is unavailable.
func (c *Client) TryLock(ctx context.Context, name string, options ...Option) (*Lock, error) {
	return c.Lock(ctx, name, append(options[:len(options):len(options)], Wait(0))...)
}

// hold acquires a lock within ctx. The lock's context is a child of parent.
func (c *Client) hold(ctx, parent context.Context, t terms, atClose func(*Lock)) (*Lock, error) {
	if err := t.check(); err != nil {
		return nil, err
	}
	ctx, leave, err := c.enter(ctx)
	if err != nil {
		return nil, err
	}
	defer leave()
	leases, err := c.acquire(ctx, t)
	if err != nil {
		return nil, err
	}
	if c.open.Err() != nil || ctx.Err() != nil {
		c.cleanUp(func(ctx context.Context) { c.unlockAll(ctx, leases, 0) })
		return nil, cmp.Or(whyEnded(ctx), ErrClosed)
	}
	c.users.Add(1) // until the loss, or the end of the release
	c.cluster.held.Add(1)
	l := &Lock{client: c, leases: leases, isAsync: t.asyncRelease, revoked: make(chan struct{})}
	l.ctx, l.tell = context.WithCancelCause(parent)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.timer = time.AfterFunc(l.untilCheck(), l.onTimer)
	l.ignoreClose = context.AfterFunc(c.open, func() { atClose(l) })
	return l, nil
}

// Token returns the fencing token, which is greater than that of every earlier holder. Pass it to the resource that the
// lock protects.
func (l *Lock) Token() (token uint64) {
	for _, one := range l.leases {
		token = max(token, one.token)
	}
	return token
}

// Context returns a context that is canceled when the lock is lost or released, or the client is closed.
// [context.Cause] reports which. If renewals fail, the context is canceled before another client can acquire the lock.
func (l *Lock) Context() context.Context { return l.ctx }

// Check returns nil if it is safe to continue working, and otherwise the reason why [Lock.Context] was canceled. Check
// makes no network call. It compares the lease with the clock, so it is accurate even right after a process pause.
func (l *Lock) Check() error { return cmp.Or(l.lost(), whyEnded(l.ctx)) }

// Revoked returns a channel that is closed when a renewal reveals that the lock was revoked. Finish up and release the
// lock promptly: it is lost when the current lease expires.
func (l *Lock) Revoked() <-chan struct{} { return l.revoked }

// Revocation returns who revoked the lock and why, or the zero value until [Lock.Revoked] is closed.
func (l *Lock) Revocation() Revocation {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.revocation
}

// Release cancels the lock's context and then releases the lock. Subsequent calls return the result of the first.
//
// If the lock was already lost, Release returns [ErrLost] immediately. Otherwise it blocks for up to 5 seconds. If it
// returns [ErrUnavailable], the lock becomes free when its lease expires. To avoid blocking, see [AsyncRelease].
func (l *Lock) Release() error {
	l.release.Do(func() { l.released = l.unlock(0, patience) })
	return l.released
}

// finish releases the lock, and keeps it closed. It tries until the lease ends.
func (l *Lock) finish(keep time.Duration) error {
	err := ErrReleased
	l.release.Do(func() {
		err = l.unlock(keep, endless)
		l.released = err
	})
	return err
}

func (l *Lock) unlock(keep, limit time.Duration) error {
	l.mu.Lock()
	if l.isHeld() {
		l.end(ErrReleased)
	}
	loss, end := l.loss, firstEnd(l.leases)
	l.mu.Unlock()
	if loss != nil {
		return loss
	}
	send := func() error { return l.sendUnlock(keep, min(limit, end-now())) }
	if l.isAsync && keep == 0 && l.client.releases.start(l.leases, send) {
		return nil
	}
	return send()
}

func (l *Lock) sendUnlock(keep, limit time.Duration) error {
	defer l.client.users.Done()
	ctx, cancel := withPatience(context.Background(), limit)
	defer cancel()
	err := l.client.unlockAll(ctx, l.leases, keep)
	if keep > 0 && isFinal(err) { // a refused finish leaves the lock held
		<-l.client.cleanUp(func(ctx context.Context) { l.client.unlockAll(ctx, l.leases, 0) })
	}
	return err
}

// keep renews one lease. Nobody else changes its times.
func (l *Lock) keep(ctx context.Context, one *lease) {
	for sleep(ctx, one.renewAt()-now()) && l.lost() == nil {
		a, answered := l.client.renew(ctx, one)
		if !answered || !l.renewed(one, a) {
			return
		}
	}
}

// renewed takes the answer to a renewal, and reports whether to go on.
func (l *Lock) renewed(one *lease, a answer) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case !l.isHeld(): // a late answer revives nothing
		return false
	case a.Success:
		one.countFrom(a.sent, a.remaining())
	case a.RemainingMs > 0:
		one.end = min(one.end, a.sent+safe(a.remaining()))
		select {
		case <-l.revoked: // by another name
		default:
			l.revocation = revocationOf(a)
			close(l.revoked)
		}
	default:
		l.lose(one, a.Message)
	}
	l.setTimer()
	return a.Success
}

func (l *Lock) onTimer() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.isHeld() && now() >= l.firstRenewal() {
		l.startRenewals()
	}
	l.setTimer()
}

// lost returns why the lock was lost, if it was.
func (l *Lock) lost() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.isHeld()
	return l.loss
}

// The methods below need the mutex.

// firstRenewal returns when to start the renewals, which is never if they have started.
func (l *Lock) firstRenewal() time.Duration {
	first := endless
	if l.stopRenewals == nil {
		for _, one := range l.leases {
			first = min(first, one.renewAt())
		}
	}
	return first
}

func (l *Lock) startRenewals() {
	ctx, stop := context.WithCancel(context.Background())
	l.stopRenewals = stop
	for _, one := range l.leases {
		go l.keep(ctx, one)
	}
}

func (l *Lock) setTimer() {
	if l.isHeld() {
		l.timer.Reset(l.untilCheck())
	}
}

// untilCheck lets all locks wake at the same moments, which is cheaper.
func (l *Lock) untilCheck() time.Duration {
	at := now()
	return min(firstEnd(l.leases)-at, l.firstRenewal()-at, clockInterval-at%clockInterval)
}

// isHeld ends the lock if a lease is over.
func (l *Lock) isHeld() bool {
	at := now()
	for _, one := range l.leases {
		switch {
		case l.ended || at < one.end:
		case l.revocation.Reason != "":
			l.lose(one, "revoked by "+l.revocation.By+": "+l.revocation.Reason)
		case l.revocation.By != "":
			l.lose(one, "revoked by "+l.revocation.By)
		default:
			l.lose(one, "the lease was not renewed in time")
		}
	}
	return !l.ended
}

func (l *Lock) lose(one *lease, why string) {
	l.loss = fmt.Errorf("%w: %q: %s", ErrLost, one.name, why)
	l.end(l.loss)
	l.client.users.Done()
}

func (l *Lock) end(cause error) {
	l.ended = true
	l.tell(cause)
	if l.stopRenewals != nil {
		l.stopRenewals()
	}
	l.timer.Stop()
	l.ignoreClose()
	l.client.cluster.held.Add(-1)
}

func revocationOf(a answer) Revocation {
	if a.RevokedBy != "" {
		return Revocation{a.RevokedBy, a.RevokedReason}
	}
	// Older servers only say "Lock not renewed: revoked by ann: stuck; your hold ends in 900 ms".
	_, text, _ := strings.Cut(a.Message, "revoked by ")
	if end := strings.LastIndex(text, "; your hold ends"); end >= 0 {
		text = text[:end]
	}
	by, reason, _ := strings.Cut(text, ": ")
	return Revocation{by, reason}
}
