package raftlock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"
)

// Release cancels the lock's context and then releases the lock. Subsequent calls return the result
// of the first.
//
// If the lock was already lost, Release returns [ErrLost] immediately, except that it first frees a
// lock that reached its [MaxHold] limit and has no [LockDelay]. Otherwise it blocks for up to 5
// seconds. If it returns [ErrUnavailable], the lock becomes free when its lease expires. To avoid
// blocking, see [Lock.ReleaseContext] and [AsyncRelease].
func (l *Lock) Release() error { return l.beginRelease(0, callTimeout)() }

// ReleaseContext is like [Lock.Release], but stops waiting when ctx is done. The release then
// continues in the background, so a canceled ctx does not leave the lock held.
func (l *Lock) ReleaseContext(ctx context.Context) error {
	return l.await(ctx, l.beginRelease(0, callTimeout))
}

// Finish cancels the lock's context and then marks the lock done for the retention period keep (1
// second to 366 days), as [Client.Once] does. The lock must be exclusive and have a single name.
// After [ErrInvalid], the lock is still held.
//
// Finish tries until the lease expires, and returns [ErrMayRunAgain] unless the cluster has
// confirmed the mark. If ctx is done first, the attempt continues in the background.
func (l *Lock) Finish(ctx context.Context, keep time.Duration) error {
	if err := checkKeep(keep); err != nil {
		return err
	} else if !l.isMarkable {
		return invalid("Finish requires an exclusive lock with a single name")
	} else if err := l.await(ctx, l.beginRelease(keep, endless)); err != nil {
		return fmt.Errorf("%w: %w", ErrMayRunAgain, err)
	}
	return nil
}

// beginRelease ends the hold. The caller must call rest, which sends Unlock for up to limit, or
// waits for an earlier release.
func (l *Lock) beginRelease(keep, limit time.Duration) (rest func() error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.isReleased && keep > 0 && !l.isFinished {
		return func() error { return ErrReleased }
	} else if l.isFinished && keep == 0 {
		return l.awaitFinish
	} else if l.isReleased {
		return l.outcome
	}
	at := now()
	if l.isHeldAt(at) {
		l.end(ErrReleased)
	}
	l.isReleased = true
	l.isFinished = keep > 0
	l.released = l.loss
	if !l.isLeased {
		return l.outcome
	}
	l.detach()
	u := unlocking{l, keep, min(limit, firstEnd(l.leases)-at), at - l.acquiredAt}
	if l.loss != nil { // the maximum hold time is over, so the work does not count as done
		u.keep = 0
		u.limit = min(u.limit, callTimeout)
	}
	if l.isAsync && keep == 0 && l.client.releases.start(l.leases, u.send) {
		return l.outcome
	}
	l.releasing.Add(1)
	return func() error {
		defer l.releasing.Done()
		l.released = u.send()
		return l.released
	}
}

// keepForDelay lets a lock expire after its lock delay, because the requests of its canceled work
// may still be in flight.
func (l *Lock) keepForDelay() {
	if l.leases[0].delay == 0 {
		return
	}
	isVerbose := l.client.events.isVerbose()
	l.mu.Lock()
	defer l.mu.Unlock()
	if at := now(); l.isHeldAt(at) {
		l.end(ErrReleased)
		l.isReleased = true
		l.client.events.report(
			Event{Kind: EventReleased, Names: l.names, Token: l.Token(), Held: at - l.acquiredAt},
			isVerbose,
		)
		for _, one := range l.leases {
			last := *one
			l.client.cleanUp(func(ctx context.Context) { l.client.shortenToDelay(ctx, last) })
		}
		l.abandon()
	}
}

func (l *Lock) outcome() error {
	l.releasing.Wait()
	return l.released
}

// awaitFinish is like outcome, but keeps the time limit of Release: a pending Finish retries until
// the lease expires.
func (l *Lock) awaitFinish() error {
	result := make(chan error, 1)
	go func() { result <- l.outcome() }()
	select {
	case err := <-result:
		return err
	case <-time.After(callTimeout):
		return l.client.cluster.unavailable()
	}
}

// unlocking is a pending release. The hold has ended, so the lock's leases and loss can be read
// without its mutex.
type unlocking struct {
	*Lock
	keep, limit, held time.Duration
}

func (u unlocking) send() error {
	c := u.client
	defer u.counted.Done()
	ctx, cancel := withCallTimeout(context.Background(), u.limit)
	defer cancel()
	err := c.unlockAll(ctx, u.leases, u.keep)
	if u.keep > 0 && !isRetryable(err) { // a rejected finish leaves the lock held
		ctx, cancel := withCallTimeout(context.Background(), callTimeout)
		defer cancel()
		c.unlockAll(ctx, u.leases, 0)
	}
	if u.loss != nil {
		return u.loss // already reported
	} else if loss, isLost := err.(*LostError); isLost {
		loss = u.rejection(loss.Name, loss.Detail)
		u.reportLoss(loss, u.held)
		return loss
	}
	c.events.report(
		Event{Kind: EventReleased, Names: u.names, Token: u.Token(), Held: u.held},
		c.events.isVerbose(),
	)
	return err
}

// await runs rest and waits for its result, or until ctx is done.
func (l *Lock) await(ctx context.Context, rest func() error) error {
	if errors.Is(context.Cause(ctx), ErrReleased) {
		// ctx descends from the lock's context, which this release has just canceled. Only its
		// deadline still counts.
		deadline, hasDeadline := ctx.Deadline()
		if ctx = context.Background(); hasDeadline {
			var cancel context.CancelFunc
			ctx, cancel = context.WithDeadline(ctx, deadline)
			defer cancel()
		}
	}
	if ctx.Done() == nil {
		return rest()
	}
	result := make(chan error, 1)
	go func() { result <- rest() }()
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return cmp.Or(l.lost(), whyEnded(ctx))
	}
}
