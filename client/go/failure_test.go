package raftlock

import (
	"context"
	"log/slog"
	"strings"
	"testing"
	"time"
)

const heldByAnn = `{"holder":"ann"}`

// observe returns a client, and a function that closes it and lists its events, except failovers.
func observe(t *testing.T, config Config) (_ *Client, story func() string) {
	var events []string
	config.Hook = HookFunc(func(e Event) {
		if e.Kind == EventFailed {
			events = append(events, string(e.Failure)+":"+strings.Join(e.Names, ","))
		} else if e.Kind != EventFailover {
			events = append(events, string(e.Kind))
		}
	})
	client := configure(t, config)
	return client, func() string { client.Close(); return strings.Join(events, " ") }
}

func TestEachFailedCallReportsOneEventWithItsKind(t *testing.T) {
	t.Parallel()
	for kind, answer := range map[string]func(call) string{
		"busy":              inTurn(noLeader, say(heldByAnn)),
		"done":              say(`{"done":true}`),
		"permission_denied": refuse("permission_denied", "", "no", ""),
		"limit_reached":     refuse("resource_exhausted", "QUEUE_FULL", "full", ""),
		"invalid_argument":  refuse("invalid_argument", "", "no", ""),
		"other":             refuse("failed_precondition", "", "no", ""),
	} {
		client, story := observe(t, Config{Endpoints: serve(t, script{"Lock": answer}).URL})
		client.TryLock(t.Context(), "b", Also("a"))
		want(t, story(), kind+":b,a")
	}
}

func TestAnOutageIsOneFailure(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Lock": noLeader})
	client, story := observe(t, Config{Endpoints: f.URL, ConnectTimeout: 200 * time.Millisecond})
	client.TryLock(t.Context(), "a")
	want(t, story(), "unavailable:a")
}

func TestATimeoutIsLoggedAtDebugLevelWithItsWait(t *testing.T) {
	t.Parallel()
	const wait = 50 * time.Millisecond
	log := make(logLines, 100)
	events := make(chan Event, 100)
	client := configure(t, Config{
		Endpoints: serve(t, script{"Lock": say(heldByAnn)}).URL,
		Logger:    log.logger(slog.LevelDebug),
		Hook:      HookFunc(func(e Event) { events <- e }),
	})
	wantError(t, client.Do(t.Context(), "a", nil, Wait(wait)), ErrNotAcquired)
	client.Close()

	want(t, len(events), 1)
	event := <-events
	want(t, event.Failure, FailureTimeout)
	want(t, event.Waited >= wait, true)
	wantLine(t, log, `level=DEBUG msg="raftlock: lock not acquired" lock=a failure=timeout waited=`)
}

func TestArgumentsThatTheClientRejectsAreFailures(t *testing.T) {
	t.Parallel()
	client, story := observe(t, Config{Endpoints: serve(t, nil).URL})
	client.Lock(t.Context(), "a", TTL(1))
	client.Once(t.Context(), "b", 0, nil)
	client.Once(t.Context(), "c", time.Hour, nil, Shared())
	client.Every(t.Context(), "d", 0, nil)
	client.Every(t.Context(), "e", time.Hour, nil, Shared())
	want(t, strings.ReplaceAll(story(), "invalid_argument:", ""), "a b c d e")
}

func TestASkipAndFailedWorkAreNoFailures(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Lock": inTurn(say(`{"done":true}`), say(granted), say(heldByAnn))})
	client, story := observe(t, Config{Endpoints: f.URL})
	client.Once(t.Context(), "a", time.Hour, nil)
	client.Do(t.Context(), "a", func(context.Context, *Lock) error { return ErrNotAcquired })
	client.Once(t.Context(), "a", time.Hour, nil, Wait(0))
	want(t, story(), "skipped acquired released busy:a")
}

func TestACanceledWaitIsNoFailure(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Lock": never})
	client, story := observe(t, Config{Endpoints: f.URL})

	// The cause must not be mistaken for the client's own error.
	ctx, cancel := context.WithTimeoutCause(t.Context(), time.Millisecond, ErrUnavailable)
	defer cancel()
	_, err := client.Lock(ctx, "a")
	wantError(t, err, context.DeadlineExceeded)

	ended := make(chan error)
	go func() { ended <- client.Do(t.Context(), "b", nil) }()
	for next(t, f.seen["Lock"]).Name != "b" {
	}
	client.Close()
	wantError(t, next(t, ended), ErrClosed)
	wantError(t, client.Do(t.Context(), "c", nil), ErrClosed)
	want(t, story(), "")
}

func TestLeadReportsOnlyTheErrorThatItReturns(t *testing.T) {
	t.Parallel()
	full := refuse("resource_exhausted", "QUEUE_FULL", "full", "")
	f := serve(t, script{"Lock": inTurn(full, refuse("permission_denied", "", "no", ""))})
	client, story := observe(t, Config{Endpoints: f.URL})
	wantError(t, client.Lead(t.Context(), "a", nil), ErrDenied)
	want(t, story(), "permission_denied:a")
}

func TestAFailureThatNobodyObservesAllocatesNothing(t *testing.T) {
	client := connect(t, serve(t, nil))
	request := client.newTerms("a", nil)
	err := NewBusyError("a", "ann")
	want(t, testing.AllocsPerRun(1000, func() { client.reportFailure(request, 0, err) }), 0)
}
