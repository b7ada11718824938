package raftlock

// This file detects a call that would wait forever for its caller's lock.

import (
	"context"
	"slices"
)

// lockKey is the context key of the innermost lock.
type lockKey struct{}

// enclosingLock returns the lock whose context ctx is, apart from its values, or nil. A context
// with another Done channel does not count: it may have a deadline, or belong to a goroutine that
// waits for the lock's release.
func enclosingLock(ctx context.Context) *Lock {
	l, _ := ctx.Value(lockKey{}).(*Lock)
	if l == nil || ctx.Done() != l.ctx.Done() {
		return nil
	}
	return l
}

// checkNesting rejects a wait that cannot succeed, because the release that it needs would cancel
// ctx.
func (c *Client) checkNesting(ctx context.Context, t terms) error {
	if t.wait < endless || ctx.Err() != nil {
		return nil
	}

	for l := enclosingLock(ctx); l != nil; l = l.outer {
		conflicts := l.isExclusive || t.isExclusive()
		if l.client != c || !conflicts {
			continue
		}
		for _, name := range t.names {
			if slices.Contains(l.names, name) {
				return invalid(
					"the caller already holds %q, and locks are not reentrant; pass its *Lock instead, or use context.WithoutCancel in a goroutine that waits for the release",
					name,
				)
			}
		}
	}
	return nil
}
