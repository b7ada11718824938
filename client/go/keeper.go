package raftlock

// This file renews a held lock and detects its loss.

import (
	"context"
	"fmt"
	"strings"
	"time"
)

// clockInterval is how often a lock checks the clock, because timers do not advance while the
// machine is suspended.
const clockInterval = time.Second

// keep renews one lease.
func (l *Lock) keep(ctx context.Context, one *lease) {
	for {
		l.mu.Lock()
		current := *one // Extend may change the original
		l.mu.Unlock()
		if !sleep(ctx, current.renewAt()-now()) || l.lost() != nil {
			return
		}
		if a, answered := l.client.backend.renew(ctx, &current); !answered || !l.renewed(one, a) {
			return
		}
	}
}

// renewed applies a Renew response and reports whether to keep renewing.
func (l *Lock) renewed(one *lease, a answer) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case !l.isHeld(): // a late response must not revive a lost lock
		return false
	case a.Success:
		one.accept(a)
	case a.RemainingMs > 0:
		one.revoke(a)
		if !l.isRevoked() { // another of the lock's names may already have been revoked
			l.revocation = Revocation{a.RevokedBy, a.RevokedReason}
			close(l.revoked)
		}
	default:
		l.lose(l.rejection(one.name, a.Message))
	}
	l.setTimer()
	return a.Success && !one.isRevoked
}

func (l *Lock) onTimer() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if at := now(); l.isHeldAt(at) && at >= l.firstRenewal() {
		l.needsRenewals = false
		for _, one := range l.leases {
			go l.keep(l.callContext(), one)
		}
	}
	l.setTimer()
}

// onClose tells the holder of a lock from [Client.Lock] to stop, and stops the renewals. It does
// not release the lock, because the holder may still be working.
func (l *Lock) onClose() {
	l.mu.Lock()
	defer l.mu.Unlock()
	isHeld := l.isHeld()
	if !l.isLeased {
		return
	}

	l.isClosed = true
	l.needsRenewals = false
	l.stop(ErrClosed)

	// Such a lock may be meant to expire, so Close does not wait for its release.
	if !isHeld || l.noAutoRenew {
		l.exemptFromClose()
		return
	}

	if _, isStub := l.client.backend.(stubBackend); isStub {
		time.AfterFunc(stubReleaseWait, func() {
			l.mu.Lock()
			defer l.mu.Unlock()
			if l.isLeased {
				l.exemptFromClose()
			}
		})
	}
}

// lost returns why the lock was lost, if it was.
func (l *Lock) lost() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.isHeld()
	return l.loss
}

// disown marks the lock lost, unless the hold has already ended.
func (l *Lock) disown(loss *LostError) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.isHeld() {
		l.lose(loss)
	}
}

func (l *Lock) holdEnd() time.Duration { return l.acquiredAt + l.maxHold }

func (l *Lock) isRevoked() bool {
	select {
	case <-l.revoked:
		return true
	default:
		return false
	}
}

// rejection returns the error for a lock that the cluster no longer considers held.
func (l *Lock) rejection(name, message string) *LostError {
	if l.isRevoked() {
		return &LostError{name, CauseRevoked, message}
	}
	return &LostError{name, CauseNotHolder, message}
}

// Callers of the methods below must hold l.mu.

// exemptFromClose lets Close return before the lock is released.
func (l *Lock) exemptFromClose() {
	l.counted = &l.client.expiring
	l.counted.Add(1)
	l.client.users.Done()
}

// callContext returns the context for renewals and updates, which is canceled when the hold ends.
// Unlike [Lock.Context], it is not canceled by the caller's context, nor by Close while work runs.
func (l *Lock) callContext() context.Context {
	if l.calls == nil {
		l.calls, l.stopCalls = context.WithCancel(context.Background())
	}
	return l.calls
}

// firstRenewal returns when to start renewing, or endless if renewals are running or turned off.
func (l *Lock) firstRenewal() time.Duration {
	first := endless
	if l.needsRenewals {
		for _, one := range l.leases {
			first = min(first, one.renewAt())
		}
	}
	return first
}

func (l *Lock) setTimer() {
	at := now()
	if l.isHeldAt(at); l.isLeased {
		l.timer.Reset(l.untilCheck(at))
	}
}

// untilCheck returns the delay for the lock's timer. Periodic checks are aligned across locks, to
// save wakeups.
func (l *Lock) untilCheck(at time.Duration) time.Duration {
	next := firstEnd(l.leases)
	if !l.ended {
		next = min(next, l.firstRenewal(), l.holdEnd())
	}
	return min(next-at, clockInterval-at%clockInterval)
}

func (l *Lock) isHeld() bool { return l.isHeldAt(now()) }

// isHeldAt ends the hold at its maximum hold time or when a lease expires. After a pause, whichever
// came first is the cause.
func (l *Lock) isHeldAt(at time.Duration) bool {
	if !l.isLeased {
		return false
	}
	first := firstToEnd(l.leases)
	if !l.ended && l.holdEnd() <= min(at, first.end) {
		l.signalLoss(
			&LostError{
				l.names[0],
				CauseMaxHold,
				fmt.Sprint("the maximum hold time of ", l.maxHold, " was reached"),
			},
		)
	} else if !l.ended && at >= first.end {
		l.signalLoss(l.expiry(first))
	}
	// After the maximum hold time, the holder can still release the lock, unless that would cut a
	// lock delay short.
	if l.ended && (at >= first.end || first.delay > 0) {
		l.abandon()
	}
	return !l.ended
}

// expiry returns the error for an expired lease.
func (l *Lock) expiry(one *lease) *LostError {
	if l.isRevoked() {
		detail := "revoked by " + l.revocation.By
		if l.revocation.Reason != "" {
			detail += ": " + l.revocation.Reason
		}
		return &LostError{one.name, CauseRevoked, detail}
	}
	detail := "the lease was not renewed in time"
	if l.noAutoRenew {
		detail = "the lease expired, and auto-renewal is off"
	} else if l.isClosed {
		detail = "the client was closed, and the lock was not released before its lease expired"
	}
	if causes := l.client.cluster.errorsSince(one.start); len(causes) > 0 {
		detail += " (" + strings.Join(causes, "; ") + ")"
	}
	return &LostError{one.name, CauseExpired, detail}
}

func (l *Lock) lose(loss *LostError) {
	l.signalLoss(loss)
	l.abandon()
}

// signalLoss notifies the holder. It does not release the lock, because the holder's work may still
// be running.
func (l *Lock) signalLoss(loss *LostError) {
	l.loss = loss
	l.end(loss)
	l.reportLoss(loss, now()-l.acquiredAt)
}

func (l *Lock) reportLoss(loss *LostError, held time.Duration) {
	l.client.events.report(
		Event{
			Kind:  EventLost,
			Names: l.names,
			Token: l.Token(),
			Held:  held,
			Cause: loss.Cause,
			Err:   loss,
		},
		true,
	)
}

func (l *Lock) end(cause error) {
	l.ended = true
	l.stop(cause)
}

// stop tells the holder to stop, and cancels the renewals and updates.
func (l *Lock) stop(cause error) {
	l.tell(cause)
	if l.stopCalls != nil {
		l.stopCalls()
	}
}

// abandon leaves the leases to expire.
func (l *Lock) abandon() {
	l.detach()
	l.counted.Done()
}

// detach stops tracking the leases.
func (l *Lock) detach() {
	l.isLeased = false
	l.timer.Stop()
	l.ignoreClose()
	l.client.cluster.held.Add(-1)
}
