package raftlock

import (
	"context"
	"log/slog"
	"strings"
	"testing"
	"time"
)

func noWork(context.Context, *Lock) error { return nil }

func TestEverySendsTheElapsedTimeWithEachAttemptAndKeepsTheRestOfTheGap(t *testing.T) {
	t.Parallel()
	const step = 50 * time.Millisecond
	f := serve(t, script{"Lock": inTurn(late(step, `{"queued":true}`), refuse("unavailable", "NO_LEADER", "", "0.050s"), say(granted))})
	ran, err := connect(t, f).Every(t.Context(), "a", 15*time.Minute, noWork, MinGap(14*time.Minute))
	wantError(t, err, nil)
	want(t, ran, true)
	var least int64
	for range 3 {
		s := next(t, f.seen["Lock"]).Schedule
		want(t, [3]any{s.PeriodMs, s.MinGapMs, s.ElapsedMs >= least}, [3]any{int64(900_000), int64(840_000), true})
		least = s.ElapsedMs + step.Milliseconds()
	}
	keep := next(t, f.seen["Unlock"]).KeepMs
	want(t, keep > 780_000 && keep <= 840_000-2*step.Milliseconds(), true)
}

func TestLongRunsKeepATwelfthOfThePeriodOrASecond(t *testing.T) {
	t.Parallel()
	for period, keep := range map[time.Duration]time.Duration{time.Hour: 5 * time.Minute, 2 * time.Second: time.Second} {
		want(t, (&scheduledRun{period: period, began: now() - period}).keep(), keep)
	}
}

func TestEveryKeepsFiveSixthsOfThePeriodByDefault(t *testing.T) {
	t.Parallel()
	f := serve(t, nil)
	_, err := connect(t, f).Every(t.Context(), "a", time.Hour, noWork)
	wantError(t, err, nil)
	want(t, next(t, f.seen["Lock"]).MarksDone, true)

	keep := next(t, f.seen["Unlock"]).KeepMs
	want(t, keep > 2_900_000 && keep <= 3_000_000, true)
}

func TestEveryReportsASkipAndRejectsInvalidValues(t *testing.T) {
	t.Parallel()
	client := connect(t, serve(t, script{"Lock": say(`{"done":true,"lastRunMs":"7000"}`)}))
	var since time.Duration
	ran, err := client.Every(t.Context(), "a", time.Hour, nil, OnSkip(func(d time.Duration) { since = d }))
	want(t, [3]any{ran, err, since}, [3]any{false, nil, 7 * time.Second})
	_, err = client.Every(t.Context(), "a", 15, nil)
	wantError(t, err, ErrInvalid, "got 15ns")
	for words, option := range map[string]Option{"got 1h0m0s": MinGap(time.Hour), "got 0s": MinGap(0), "exclusive": Shared()} {
		_, err = client.Every(t.Context(), "a", time.Hour, nil, option)
		wantError(t, err, ErrInvalid, words)
	}
	_, err = client.Once(t.Context(), "a", time.Hour, nil, MinGap(time.Minute))
	wantError(t, err, ErrInvalid, "Every")
}

func TestSkipAfterHalfAPeriodIsAWarning(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"Lock": inTurn(say(`{"done":true,"lastRunMs":"1800000"}`), say(`{"done":true,"holder":"ann","lastRunMs":"1860000"}`))})
	log := make(logLines, 100)
	client := configure(t, Config{Endpoints: f.URL, Logger: log.logger(slog.LevelWarn)})
	client.Every(t.Context(), "a", time.Hour, nil)
	client.Once(t.Context(), "a", time.Hour, nil)
	want(t, len(log), 0)
	client.Every(t.Context(), "a", time.Hour, nil)
	want(t, len(log), 1)
	wantLine(t, log, `run a loop inside Lead; if the last run was late or retried, pass each run's scheduled time as StartedAt; if you intentionally call Every more than once per period, set MinGap" lock=a owner=ann last_run=31m0s`)
}

func full(reason string) func(call) string {
	return refuse("resource_exhausted", reason, "no room", "")
}

// Not parallel, because it replaces the default logger.
func TestLeadOutlastsAFullClusterAndSaysWhyOnce(t *testing.T) {
	var log strings.Builder
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(&log, nil)))
	f := serve(t, script{"Lock": inTurn(full("LIMIT_REACHED"), full("QUEUE_FULL"), full("DISK_LOW"), say(granted))})
	wantError(t, connect(t, f).Lead(t.Context(), "a", noWork), nil)
	want(t, strings.Count(log.String(), "no room"), 1)
	first, second := next(t, f.seen["Lock"]), next(t, f.seen["Lock"])
	want(t, second.at.Sub(first.at) >= candidatePause/2, true)
}

func TestLeadStopsRetryingAfterItsWaitOrAtClose(t *testing.T) {
	t.Parallel()
	wantError(t, connect(t, serve(t, script{"Lock": full("MESSAGE_TOO_LARGE")})).Lead(t.Context(), "a", nil), ErrLimit)
	wantError(t, connect(t, serve(t, script{"Lock": full("LIMIT_REACHED")})).Lead(t.Context(), "a", nil, Wait(100*time.Millisecond)), ErrLimit)
	f := serve(t, script{"Lock": full("LIMIT_REACHED")})
	client, result := connect(t, f), make(chan error)
	go func() { result <- client.Lead(t.Context(), "a", nil) }()
	next(t, f.seen["Lock"])
	client.Close()
	wantError(t, next(t, result), ErrClosed)
}

func TestAJobThatIgnoresItsCanceledContextIsMarkedDoneWithAWarning(t *testing.T) {
	t.Parallel()
	f := serve(t, nil)
	log := make(logLines, 100)
	client := configure(t, Config{Endpoints: f.URL, Logger: log.logger(slog.LevelWarn)})

	ran, err := client.Once(t.Context(), "a", time.Hour, noWork)
	want(t, [3]any{ran, err, len(log)}, [3]any{true, nil, 0})

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	ran, err = client.Once(ctx, "b", time.Hour, func(_ context.Context, lock *Lock) error {
		cancel()
		next(t, lock.ctx.Done()) // unlike the work's own context, this does not count as seeing it
		return nil
	})
	want(t, [2]any{ran, err}, [2]any{true, nil})
	wantLine(t, log, "its context was canceled")
}
