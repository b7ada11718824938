package raftlock

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// Test for these with [errors.Is].
var (
	// ErrNotAcquired says that another has the lock, and the wait is over.
	ErrNotAcquired = errors.New("raftlock: not acquired")
	// ErrDone says that the work of this lock was done by [Client.Once].
	ErrDone = errors.New("raftlock: the work is done")
	// ErrLost says that the lock ended before its release.
	ErrLost = errors.New("raftlock: the lock is lost")
	// ErrReleased says that the lock was released.
	ErrReleased = errors.New("raftlock: the lock was released")
	// ErrMayRunAgain says that the work of [Client.Once] ran, but the cluster may not know it.
	ErrMayRunAgain = errors.New("raftlock: the work may run again")
	// ErrUnavailable says that no server answered in time.
	ErrUnavailable = errors.New("raftlock: no server answers")
	// ErrInvalid says that an argument or a setting is wrong.
	ErrInvalid = errors.New("raftlock: invalid argument")
	// ErrDenied says that the servers do not know this client, or do not allow the call.
	ErrDenied = errors.New("raftlock: permission denied")
	// ErrLimit says that a limit of the cluster is reached.
	ErrLimit = errors.New("raftlock: a limit is reached")
	// ErrClosed says that [Client.Close] was called.
	ErrClosed = errors.New("raftlock: the client is closed")
)

// BusyError says who is in the way. It wraps [ErrNotAcquired] or [ErrDone].
type BusyError struct {
	Name   string // the lock
	Holder string // who has it, or did its work; empty if the server did not say
	kind   error
}

func (e *BusyError) Error() string {
	if e.Holder == "" {
		return fmt.Sprintf("%v: %q", e.kind, e.Name)
	}
	return fmt.Sprintf("%v: %q (holder %s)", e.kind, e.Name, e.Holder)
}

func (e *BusyError) Unwrap() error { return e.kind }

// ServerError is a refusal by a server. By its code, it wraps [ErrInvalid], [ErrDenied] or [ErrLimit].
type ServerError struct {
	Code    string // of the Connect protocol, such as "resource_exhausted"
	Reason  string // such as "QUEUE_FULL"; may be empty
	Message string // for people

	retryDelay time.Duration
}

func (e *ServerError) Error() string { return "raftlock: " + e.Code + ": " + e.Message }

func (e *ServerError) Unwrap() error {
	switch e.Code {
	case "invalid_argument", "out_of_range":
		return ErrInvalid
	case "permission_denied", "unauthenticated":
		return ErrDenied
	case "resource_exhausted":
		return ErrLimit
	}
	return nil
}

// refusal is what a server said with err. It is empty if err is not from a server.
func refusal(err error) ServerError {
	var refused *ServerError
	if errors.As(err, &refused) {
		return *refused
	}
	return ServerError{}
}

// whyEnded wraps the error of ctx and its cause. It is nil while ctx lives. The causes of this package stay as they are:
// who ignores context.Canceled must not miss a loss.
func whyEnded(ctx context.Context) error {
	cause := context.Cause(ctx)
	if cause == nil || cause == ErrClosed || cause == ErrReleased || errors.Is(cause, ErrLost) || errors.Is(cause, ctx.Err()) {
		return cause
	}
	return fmt.Errorf("%w: %w", ctx.Err(), cause)
}

func invalid(format string, values ...any) error {
	return fmt.Errorf("%w: %w", ErrInvalid, fmt.Errorf(format, values...))
}
