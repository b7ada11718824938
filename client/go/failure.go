package raftlock

// This file classifies and reports the calls that fail to acquire their locks.

import (
	"context"
	"errors"
	"time"
)

// FailureKind says why an acquisition failed. Its values are suitable as metric labels, and are the
// same in every RaftLock client. Later releases may add kinds, so a switch needs a default branch.
type FailureKind string

// The kinds of failures that [EventFailed] reports.
const (
	// FailureBusy means that [Client.TryLock], or a call with Wait(0), found the lock unavailable.
	FailureBusy FailureKind = "busy"
	// FailureTimeout means that the lock was still unavailable after a positive [Wait].
	FailureTimeout FailureKind = "timeout"
	// FailureDone means that the call returned [ErrDone].
	FailureDone FailureKind = "done"
	// FailureUnavailable means that the call returned [ErrUnavailable].
	FailureUnavailable FailureKind = "unavailable"
	// FailurePermissionDenied means that the call returned [ErrDenied].
	FailurePermissionDenied FailureKind = "permission_denied"
	// FailureLimitReached means that the call returned [ErrLimit].
	FailureLimitReached FailureKind = "limit_reached"
	// FailureInvalidArgument means that the call returned [ErrInvalid].
	FailureInvalidArgument FailureKind = "invalid_argument"
	// FailureOther means that the call returned any other error.
	FailureOther FailureKind = "other"
)

// reportFailure reports the error that ends an acquisition, unless it skips a job. It returns err.
func (c *Client) reportFailure(t terms, waited time.Duration, err error) error {
	isVerbose := c.events.isVerbose()
	if c.events.hook == nil && !isVerbose {
		return err
	}

	kind := failureKind(err, t.wait)
	isSkip := kind == FailureDone && t.marksDone
	if !isSkip {
		event := Event{Kind: EventFailed, Names: t.names, Waited: waited, Failure: kind}
		c.events.report(event, isVerbose)
	}
	return err
}

func failureKind(err error, wait time.Duration) FailureKind {
	switch {
	case errors.Is(err, ErrNotAcquired) && wait == 0:
		return FailureBusy
	case errors.Is(err, ErrNotAcquired):
		return FailureTimeout
	case errors.Is(err, ErrDone):
		return FailureDone
	case errors.Is(err, ErrUnavailable):
		return FailureUnavailable
	case errors.Is(err, ErrDenied):
		return FailurePermissionDenied
	case errors.Is(err, ErrLimit):
		return FailureLimitReached
	case errors.Is(err, ErrInvalid):
		return FailureInvalidArgument
	}
	return FailureOther
}

// isCancellation reports whether err says that ctx is done.
func isCancellation(ctx context.Context, err error) bool {
	return ctx.Err() != nil && (errors.Is(err, ctx.Err()) || errors.Is(err, context.Cause(ctx)))
}
