package raftlock

import (
	"context"
	"log/slog"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"
)

// logLines receives a logger's records.
type logLines chan string

func (l logLines) Write(line []byte) (int, error) { l <- string(line); return len(line), nil }

func (l logLines) logger(level slog.Level) *slog.Logger {
	return slog.New(slog.NewTextHandler(l, &slog.HandlerOptions{Level: level}))
}

func wantLine(t *testing.T, log logLines, words string) {
	t.Helper()
	if line := next(t, log); !strings.Contains(line, words) {
		t.Fatalf("%q does not say %q", line, words)
	}
}

func TestEachHoldEndsWithOneEventAndCloseDeliversIt(t *testing.T) {
	t.Parallel()
	f := serve(t, script{
		"Lock":   inTurn(late(20*time.Millisecond, granted), say(granted), say(granted), say(`{"done":true}`), say(granted)),
		"Unlock": inTurn(say(success), say(`{}`), say(success)),
	})
	var events []Event
	log := make(logLines, 100)
	hook := HookFunc(func(e Event) { events = append(events, e) })
	client := configure(t, Config{Endpoints: f.URL, Hook: hook, Logger: log.logger(slog.LevelDebug)})
	mustLock(t, client).Release()
	mustLock(t, client).Release()
	limited := mustLock(t, client, briefly)
	awaitLoss(t, limited, CauseMaxHold)
	limited.Release()
	client.Once(t.Context(), "a", time.Hour, nil)
	mustLock(t, client, AsyncRelease()).Release()
	client.Close()
	var story []string
	for _, e := range events {
		story = append(story, string(e.Kind)+string(e.Cause))
		want(t, e.Names[0], "a")
		wantLine(t, log, map[bool]string{true: "level=WARN", false: "level=DEBUG"}[e.Kind == EventLost])
	}
	want(t, strings.Join(story, " "), "acquired released acquired lostnot_holder acquired lostmax_hold skipped acquired released")
	want(t, events[0].Waited >= 20*time.Millisecond && events[5].Held >= 50*time.Millisecond, true)
	want(t, events[1].Token, limited.Token())
}

func TestFailoverIsReportedOncePerServerInUse(t *testing.T) {
	t.Parallel()
	one, two := serve(t, script{"Lock": inTurn(say(granted), noLeader)}), serve(t, script{"Lock": inTurn(noLeader, noLeader, say(granted))})
	log := make(logLines, 100)
	client := configure(t, Config{Endpoints: Endpoints(one.URL, two.URL), Logger: log.logger(slog.LevelInfo)})
	mustLock(t, client).Release()
	mustLock(t, client).Release()
	client.Close()
	wantLine(t, log, "endpoint="+one.Listener.Addr().String())
	want(t, len(log), 0)
}

func TestBlockedHookDelaysNoLossAndItsOverflowIsLogged(t *testing.T) {
	t.Parallel()
	log, entered, proceed := make(logLines, 100), make(chan struct{}, 1), make(chan struct{})
	defer close(proceed)
	hook := HookFunc(func(Event) { tryFill(entered); <-proceed })
	client := configure(t, Config{Endpoints: serve(t, nil).URL, Hook: hook, Logger: log.logger(slog.LevelWarn)})
	awaitLoss(t, mustLock(t, client, briefly), CauseMaxHold)
	wantLine(t, log, "cause=max_hold")
	next(t, entered)
	for range queuedEventsMax {
		client.events.report(Event{}, false)
	}
	wantLine(t, log, "count=1")
}

func TestHookMayPanicAndClose(t *testing.T) {
	t.Parallel()
	log, closed := make(logLines, 100), make(chan struct{})
	var client *Client
	hook := HookFunc(func(e Event) {
		if e.Kind == EventAcquired {
			panic("oh")
		}
		client.Close()
		client.events.flush(off) // the part of Close that could wait for this hook
		close(closed)
	})
	client = configure(t, Config{Endpoints: serve(t, nil).URL, Hook: hook, Logger: log.logger(slog.LevelWarn)})
	wantError(t, mustLock(t, client).Release(), nil)
	wantLine(t, log, "panic=oh")
	next(t, closed)
}

func TestEventsContinueAfterTheHookExitsItsGoroutine(t *testing.T) {
	t.Parallel()
	kinds := make(chan EventKind, 2)
	hook := HookFunc(func(e Event) { kinds <- e.Kind; runtime.Goexit() }) // as t.Fatal does
	client := configure(t, Config{Endpoints: serve(t, nil).URL, Hook: hook})
	wantError(t, mustLock(t, client).Release(), nil)
	client.Close()
	want(t, len(kinds), 2)
}

// slowHandler is a log handler whose Enabled method calls a function.
type slowHandler struct {
	slog.Handler
	wait func()
}

func (h slowHandler) Enabled(context.Context, slog.Level) bool { h.wait(); return false }

func TestTheLoggerIsNotCalledBetweenTheGrantAndTheLeaseTimer(t *testing.T) {
	t.Parallel()
	f := serve(t, nil)
	var grants []int
	logger := slog.New(slowHandler{slog.DiscardHandler, sync.OnceFunc(func() { grants = append(grants, len(f.seen["Lock"])) })})
	mustLock(t, configure(t, Config{Endpoints: f.URL, Logger: logger}))
	want(t, grants[0], 0)
}
