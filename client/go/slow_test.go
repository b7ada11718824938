package raftlock

import (
	"testing"
	"time"
)

// overdue responds to the first call only once it has been retried, and never to the retries. So no attempt gets a response within
// its timeout, as when every commit is slow.
func overdue(text string) func(call) string {
	retried := make(chan struct{})
	return inTurn(
		func(call) string { <-retried; return text },
		func(c call) string { close(retried); return never(c) },
		never)
}

// hasty turns on attempt timeouts, which configure turns off.
func hasty(client *Client) *Client {
	client.cluster.attemptTimeout = attemptTimeout
	return client
}

func TestLateDenialEndsTheRequestAndReleasesItsRetry(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		wait     time.Duration
		response string
		kind     error
	}{
		"try":          {0, `{"holder":"ann"}`, ErrNotAcquired},
		"expired wait": {time.Millisecond, `{"holder":"ann"}`, ErrNotAcquired},
		"last poll":    {time.Millisecond, `{"queued":true}`, ErrNotAcquired},
		"done":         {time.Hour, `{"done":true}`, ErrDone},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := serve(t, script{"Lock": overdue(test.response)})
			_, err := hasty(connect(t, f)).Lock(within(t, long), "a", Wait(test.wait))
			wantError(t, err, test.kind)
			release := next(t, f.seen["Unlock"])
			want(t, release.ID, next(t, f.seen["Lock"]).ID)
			want(t, release.Token, 0)
		})
	}
}

func TestLateDenialDoesNotCancelAWait(t *testing.T) {
	t.Parallel()
	retried := make(chan struct{})
	f := serve(t, script{"probe": inTurn(noLeader, say("{}")), "Lock": inTurn(
		func(call) string { <-retried; return `{"holder":"ann"}` },
		func(c call) string { close(retried); return late(300*time.Millisecond, granted)(c) },
		say(granted))})
	lock := mustLock(t, prompt(connect(t, f)))
	want(t, lock.leases[0].id, next(t, f.seen["Lock"]).ID)
}

func TestWaitInABurstQueuesAfterALateDenial(t *testing.T) {
	t.Parallel()
	deny := overdue(`{"holder":"ann"}`)
	client := hasty(connect(t, serve(t, script{"Lock": func(c call) string {
		if c.WaitMs == 0 {
			return deny(c)
		}
		return granted
	}})))
	client.taking.Add(burstMax)
	mustLock(t, client)
}

func TestLateExtensionCountsFromItsOwnAttempt(t *testing.T) {
	t.Parallel()
	lock := mustLock(t, hasty(connect(t, serve(t, script{"Renew": overdue(success)}))), TTL(time.Hour))
	wantError(t, lock.Extend(t.Context(), 2*time.Hour), nil)
	want(t, lock.Remaining() <= safe(2*time.Hour)-attemptTimeout, true)
}

func TestLateAnnotationCounts(t *testing.T) {
	t.Parallel()
	lock := mustLock(t, hasty(connect(t, serve(t, script{"Annotate": overdue(success)}))))
	wantError(t, lock.Annotate(t.Context(), nil), nil)
}

func TestLateRevocationCounts(t *testing.T) {
	t.Parallel()
	isRevoked, err := hasty(connect(t, serve(t, script{"Revoke": overdue(success)}))).Revoke(t.Context(), "a", 7, "")
	want(t, [2]any{isRevoked, err}, [2]any{true, nil})
}
