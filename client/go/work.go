package raftlock

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// Work runs under a lock. It must stop when ctx ends: the lock is lost, the caller's context has ended, or the client
// is closed. In the last two cases, the lock is renewed until the work returns.
type Work func(ctx context.Context, lock *Lock) error

// Do waits for a lock, runs work, and releases the lock, also after a panic. It returns the error of work, joined
// with [ErrLost] if the lock was lost meanwhile. A release that no server answers is no error.
func (c *Client) Do(ctx context.Context, name string, work Work, options ...Option) error {
	lock, err := c.holdForWork(ctx, newTerms(name, options))
	if err != nil {
		return err
	}
	return lock.run(work)
}

// Once runs work on one of all hosts that call it, and then on none for the time keep: 1 second to 366 days.
// The others wait, and one of them takes over if work fails. The lock must be exclusive, and have one name.
//
// ran says whether work was called here. If another did it, Once returns false and nil. [ErrMayRunAgain] says that
// work succeeded here, but the cluster may not know it. If work fails, the error is as that of [Client.Do].
func (c *Client) Once(ctx context.Context, name string, keep time.Duration, work Work, options ...Option) (ran bool, err error) {
	t := newTerms(name, options)
	if keep < time.Second || keep > keepMax {
		return false, invalid("keep is 1 second to 366 days, not %v", keep)
	} else if len(t.names) > 1 || t.mode() != "" {
		return false, invalid("Once needs an exclusive lock with one name")
	}
	lock, err := c.holdForWork(ctx, t)
	if errors.Is(err, ErrDone) {
		return false, nil
	} else if err != nil {
		return false, err
	}
	return true, lock.run(func(ctx context.Context, lock *Lock) error {
		if err := work(ctx, lock); err != nil {
			return err
		}
		if err := lock.finish(keep); err != nil {
			return fmt.Errorf("%w: %w", ErrMayRunAgain, err)
		}
		return nil
	})
}

// Lead runs work on one host at a time. If the lock is lost, it lets work return, waits for the lock, and calls
// work again. If work returns before a loss, so does Lead, with its error. It also ends if the wait fails.
func (c *Client) Lead(ctx context.Context, name string, work Work, options ...Option) error {
	for {
		lock, err := c.holdForWork(ctx, newTerms(name, options))
		if err != nil {
			return err
		}
		func() {
			defer lock.Release()
			err = work(lock.ctx, lock)
		}()
		if lock.lost() == nil {
			return err
		}
	}
}

func (c *Client) holdForWork(ctx context.Context, t terms) (*Lock, error) {
	return c.hold(ctx, ctx, t, func(l *Lock) { l.tell(ErrClosed) })
}

func (l *Lock) run(work Work) (err error) {
	defer func() {
		if loss := l.Release(); errors.Is(loss, ErrLost) && !errors.Is(err, loss) {
			err = errors.Join(loss, err)
		}
	}()
	return work(l.ctx, l)
}
