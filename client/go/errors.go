package raftlock

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// Errors returned by this package. Test for them with [errors.Is].
var (
	// ErrNotAcquired means that the lock was still unavailable when the wait timed out.
	ErrNotAcquired = errors.New("raftlock: lock not acquired")
	// ErrDone means that the lock is marked done, for example by [Client.Once].
	ErrDone = errors.New("raftlock: lock is marked done")
	// ErrLost means that the lock was lost before it was released: [LostError] says why.
	ErrLost = errors.New("raftlock: lock lost")
	// ErrReleased means that the lock has already been released.
	ErrReleased = errors.New("raftlock: lock released")
	// ErrMayRunAgain means that the work returned nil, but the done mark of [Client.Once],
	// [Client.Every] or [Lock.Finish] was not confirmed, or was withheld because the work had been
	// told to stop.
	ErrMayRunAgain = errors.New("raftlock: work completed but may run again")
	// ErrUnavailable means that no server could serve the request in time.
	ErrUnavailable = errors.New("raftlock: cluster unavailable")
	// ErrInvalid means that an argument or a setting is invalid, or that a call would wait forever
	// for its caller's lock.
	ErrInvalid = errors.New("raftlock: invalid argument")
	// ErrDenied means that authentication failed or that the principal lacks a required permission.
	ErrDenied = errors.New("raftlock: permission denied")
	// ErrLimit means that a cluster limit or a quota has been reached.
	ErrLimit = errors.New("raftlock: limit reached")
	// ErrClosed means that [Client.Close] has been called.
	ErrClosed = errors.New("raftlock: client is closed")
)

// LossCause says why a lock was lost. Its values are suitable as metric labels. Later releases may
// add causes, so a switch needs a default branch.
type LossCause string

// The causes of a loss.
const (
	// CauseExpired means that the lease was not renewed or extended in time.
	CauseExpired LossCause = "expired"
	// CauseRevoked means that the lock was revoked.
	CauseRevoked LossCause = "revoked"
	// CauseNotHolder means that the cluster no longer knows this holder, for example after
	// `raftlock revoke --now`.
	CauseNotHolder LossCause = "not_holder"
	// CauseMaxHold means that the lock reached its [MaxHold] limit.
	CauseMaxHold LossCause = "max_hold"
)

// LostError reports why a lock was lost. It wraps [ErrLost].
type LostError struct {
	Name   string // the lock name
	Cause  LossCause
	Detail string // a human-readable description, such as each server's last error
}

// NewLostError returns the error of a lost lock, for use in mocks.
func NewLostError(name string, cause LossCause) *LostError {
	return &LostError{name, cause, string(cause)}
}

// Error returns a message with the lock name and the detail.
func (e *LostError) Error() string { return fmt.Sprintf("%v: %q: %s", ErrLost, e.Name, e.Detail) }

// Unwrap returns [ErrLost].
func (e *LostError) Unwrap() error { return ErrLost }

// BusyError reports which holder prevented an acquisition. It wraps [ErrNotAcquired] or [ErrDone].
type BusyError struct {
	Name   string // the lock name
	Holder string // the owner that holds the lock or marked it done; empty if unknown
	kind   error

	sinceLastRun time.Duration // for OnSkip
}

// NewBusyError returns an error that wraps [ErrNotAcquired], for use in mocks.
func NewBusyError(name, holder string) *BusyError {
	return &BusyError{Name: name, Holder: holder, kind: ErrNotAcquired}
}

// NewDoneError returns an error that wraps [ErrDone], for use in mocks.
func NewDoneError(name, holder string) *BusyError {
	return &BusyError{Name: name, Holder: holder, kind: ErrDone}
}

// Error returns a message with the lock name and, if known, the holder.
func (e *BusyError) Error() string {
	if e.Holder == "" {
		return fmt.Sprintf("%v: %q", e.kind, e.Name)
	}
	return fmt.Sprintf("%v: %q (holder %s)", e.kind, e.Name, e.Holder)
}

// Unwrap returns [ErrNotAcquired] or [ErrDone].
func (e *BusyError) Unwrap() error { return e.kind }

// ServerError is an error response from a server. Depending on Code, it wraps [ErrInvalid],
// [ErrDenied] or [ErrLimit].
type ServerError struct {
	Code    string // the Connect error code, such as "resource_exhausted"
	Reason  string // the machine-readable reason, such as "QUEUE_FULL"; may be empty
	Message string // a human-readable description

	retryDelay time.Duration
	waitMax    time.Duration // the limit that a Lock's wait has exceeded, or 0
}

// Error returns the code and the server's message.
func (e *ServerError) Error() string { return "raftlock: " + e.Code + ": " + e.Message }

// Unwrap returns the sentinel error for Code, or nil if there is none.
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

// refusal returns the ServerError in err, or the zero value if err did not come from a server.
func refusal(err error) ServerError {
	if err == nil {
		return ServerError{} // avoids the allocation below
	}
	var refused *ServerError
	if errors.As(err, &refused) {
		return *refused
	}
	return ServerError{}
}

// whyEnded returns an error that wraps ctx.Err() and its cause, or nil if ctx is not done. This
// package's own causes are returned unwrapped, so that a caller that ignores context.Canceled does
// not miss a lost lock.
func whyEnded(ctx context.Context) error {
	cause := context.Cause(ctx)
	if cause == nil {
		return nil
	}

	isOwnCause := cause == ErrClosed || cause == ErrReleased || errors.Is(cause, ErrLost)
	if isOwnCause || errors.Is(cause, ctx.Err()) {
		return cause
	}
	return fmt.Errorf("%w: %w", ctx.Err(), cause)
}

func invalid(format string, values ...any) error {
	return fmt.Errorf("%w: %w", ErrInvalid, fmt.Errorf(format, values...))
}
