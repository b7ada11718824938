package raftlock

import (
	"cmp"
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// Lock is a held lock. Its lease is renewed in the background until the lock is released or lost. A
// Lock is safe for concurrent use.
type Lock struct {
	client      *Client
	names       []string
	ctx         context.Context
	holderCtx   holderContext // wraps ctx; returned by Context
	tell        context.CancelCauseFunc
	outer       *Lock // the lock whose context is the parent of ctx, or nil
	isAsync     bool  // see AsyncRelease
	isExclusive bool
	isMarkable  bool
	acquiredAt  time.Duration
	maxHold     time.Duration // endless if there is no limit
	revoked     chan struct{}
	sequence    atomic.Uint64 // the sequence number of the last Annotate
	releasing   sync.WaitGroup
	released    error // the result of the release

	// mu is never held during a network call, so that a loss is always signaled on time.
	mu            sync.Mutex
	leases        []*lease
	timer         *time.Timer
	needsRenewals bool // auto-renewal is on but has not started yet
	noAutoRenew   bool
	// calls is for renewals and updates; created lazily, because most locks never need it.
	calls       context.Context
	stopCalls   context.CancelFunc
	ignoreClose func() bool
	isClosed    bool // Close has stopped the renewals
	// counted is the client's group that counts this lock until it is lost or its release has
	// finished.
	counted *sync.WaitGroup
	ended   bool // the lock has been lost or released
	// isLeased means that a release would send Unlock; can stay true after ended only if MaxHold
	// was reached.
	isLeased   bool
	isReleased bool
	isFinished bool // released by Finish
	loss       error
	revocation Revocation
}

// Revocation describes who revoked a lock and why. Reason may be empty.
type Revocation struct{ By, Reason string }

// Lock acquires the named lock, waiting in FIFO order if it is unavailable. The caller must call
// [Lock.Release]. Locks are not reentrant: without [Wait], a call that gets the context of the lock
// that it would wait for fails with [ErrInvalid].
//
// ctx applies only to the wait. If ctx is done first, the request leaves the queue, and the error
// wraps both ctx.Err() and its cause. The acquired lock has its own context, [Lock.Context].
func (c *Client) Lock(ctx context.Context, name string, options ...Option) (*Lock, error) {
	return c.hold(ctx, context.WithoutCancel(ctx), c.newTerms(name, options), (*Lock).onClose)
}

// TryLock is like [Client.Lock] with Wait(0): it returns [ErrNotAcquired] if the lock is
// unavailable.
func (c *Client) TryLock(ctx context.Context, name string, options ...Option) (*Lock, error) {
	return c.Lock(ctx, name, append(options[:len(options):len(options)], Wait(0))...)
}

// hold acquires a lock within ctx. The lock's context is a child of parent.
func (c *Client) hold(ctx, parent context.Context, t terms, atClose func(*Lock)) (*Lock, error) {
	if err := cmp.Or(t.check(), c.checkNesting(ctx, t)); err != nil {
		return nil, c.reportFailure(t, 0, err)
	}
	isVerbose := c.events.isVerbose() // before the grant, because the logger may block
	ctx, leave, err := c.enter(ctx)
	if err != nil {
		return nil, err
	}
	defer leave()
	began := now()
	leases, err := c.backend.acquire(ctx, t, began)
	if err != nil {
		if !isCancellation(ctx, err) {
			c.reportFailure(t, now()-began, err)
		}
		return nil, err
	}
	if c.open.Err() != nil || ctx.Err() != nil {
		c.cleanUp(func(ctx context.Context) { c.unlockAll(ctx, leases, 0) })
		return nil, cmp.Or(whyEnded(ctx), ErrClosed)
	}
	c.users.Add(1)
	c.cluster.held.Add(1)
	l := &Lock{
		client:        c,
		names:         t.names,
		leases:        leases,
		counted:       &c.users,
		isLeased:      true,
		revoked:       make(chan struct{}),
		isAsync:       t.asyncRelease,
		outer:         enclosingLock(parent),
		isExclusive:   t.isExclusive(),
		isMarkable:    t.isMarkable(),
		noAutoRenew:   t.noAutoRenew,
		needsRenewals: !t.noAutoRenew,
		acquiredAt:    now(),
		maxHold:       min(cmp.Or(t.maxHold, endless), endless),
	}
	l.ctx, l.tell = context.WithCancelCause(parent)
	l.holderCtx = holderContext{Context: l.ctx, lock: l}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.timer = time.AfterFunc(l.untilCheck(l.acquiredAt), l.onTimer)
	l.ignoreClose = context.AfterFunc(c.open, func() { atClose(l) })
	c.backend.track(l)
	c.events.report(
		Event{Kind: EventAcquired, Names: l.names, Token: l.Token(), Waited: l.acquiredAt - began},
		isVerbose,
	)
	return l, nil
}

// Token returns the fencing token, which is greater than that of every earlier holder. Pass it to
// the resource that the lock protects.
func (l *Lock) Token() (token uint64) {
	for _, one := range l.leases {
		token = max(token, one.token)
	}
	return token
}

// TokenOf returns the fencing token of one of the lock's names, or 0 for any other name. With
// [Also], each name has its own token, which [Client.Holds] and [Client.Revoke] need. For fencing,
// [Lock.Token] covers all names.
func (l *Lock) TokenOf(name string) uint64 {
	for _, one := range l.leases {
		if one.name == name {
			return one.token
		}
	}
	return 0
}

// Context returns a context that is canceled when the lock is lost or released, or the client is
// closed. [context.Cause] reports which; after a loss, it is a [*LostError]. If renewals fail, the
// context is canceled before another client can acquire the lock.
func (l *Lock) Context() context.Context { return &l.holderCtx }

// Check returns nil if it is safe to continue working, and otherwise the reason why [Lock.Context]
// was canceled. Check makes no network call. It compares the lease with the clock, so it is
// accurate even right after a process pause.
func (l *Lock) Check() error { return cmp.Or(l.lost(), whyEnded(l.Context())) }

// Remaining returns how long the lock is safe to use without another renewal, up to its [MaxHold]
// limit. It returns 0 once the lock is lost or released. Remaining makes no network call.
func (l *Lock) Remaining() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	at := now()
	if !l.isHeldAt(at) {
		return 0
	}
	return min(firstEnd(l.leases), l.holdEnd()) - at
}

// Revoked returns a channel that is closed when a renewal reveals that the lock was revoked. Finish
// up and release the lock promptly: it is lost when the current lease expires.
func (l *Lock) Revoked() <-chan struct{} { return l.revoked }

// Revocation returns who revoked the lock and why, or the zero value until [Lock.Revoked] is
// closed.
func (l *Lock) Revocation() Revocation {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.revocation
}
