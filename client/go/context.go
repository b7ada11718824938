package raftlock

// This file has the context that a holder gets, which records whether the holder could have seen
// its cancellation.

import (
	"context"
	"fmt"
	"sync/atomic"
)

// holderContext wraps the context of a lock for the application.
type holderContext struct {
	context.Context
	lock *Lock
	// isObserved means that the holder has taken the Done channel, or has read a cancellation.
	isObserved atomic.Bool
}

func (c *holderContext) Done() <-chan struct{} {
	c.isObserved.Store(true)
	return c.Context.Done()
}

func (c *holderContext) Err() error {
	err := c.Context.Err()
	if err != nil {
		c.isObserved.Store(true)
	}
	return err
}

func (c *holderContext) Value(key any) any {
	if key == (lockKey{}) {
		return c.lock
	}

	value := c.Context.Value(key)
	// In Go 1.24, context.Cause looks up the wrapped context instead of calling Err.
	if value == any(c.Context) && c.Context.Err() != nil {
		c.isObserved.Store(true)
	}
	return value
}

// String keeps fmt from reading the fields, which would be a data race.
func (c *holderContext) String() string { return fmt.Sprint(c.Context) }
