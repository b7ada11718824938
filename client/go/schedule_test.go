package raftlock

import (
	"fmt"
	"log/slog"
	"testing"
	"time"
)

func doneBy(owner string, sinceLastRun time.Duration) func(call) string {
	const response = `{"done":true,"holder":%q,"lastRunMs":"%d"}`
	return say(fmt.Sprintf(response, owner, sinceLastRun.Milliseconds()))
}

func TestASkipAfterHalfAPeriodWarnsUnlessItIsWithinAnExplicitGap(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		options  []Option
		warnings int
	}{
		{nil, 1},
		{[]Option{MinGap(50 * time.Minute)}, 0},
		{[]Option{MinGap(40 * time.Minute)}, 1},
	} {
		f := serve(t, script{"Lock": doneBy("ann", 40*time.Minute)})
		log := make(logLines, 100)
		logger := log.logger(slog.LevelWarn)
		client := configure(t, Config{Endpoints: f.URL, Owner: "ann", Logger: logger})

		ran, err := client.Every(t.Context(), "a", time.Hour, nil, test.options...)
		want(t, [2]any{ran, err}, [2]any{false, nil})
		want(t, [2]int{len(f.seen["Lock"]), len(log)}, [2]int{1, test.warnings})
	}
}

func TestTheWarningTellsACoalescedRunFromOneWithinTheDefaultGap(t *testing.T) {
	t.Parallel()
	const coalesced = "raftlock: job skipped: runs that queue up behind a slow one are coalesced"
	const withinGap = "over half a period old"
	for _, test := range []struct {
		sinceLastRun time.Duration
		options      []Option
		warning      string
	}{
		// The cluster truncates the default gap of a 13 s period to 10,833 ms.
		{10_832 * time.Millisecond, nil, withinGap},
		{10_833 * time.Millisecond, nil, coalesced},
		{time.Minute, nil, coalesced},
		{8 * time.Second, []Option{MinGap(8 * time.Second)}, coalesced},
		{8 * time.Second, []Option{MinGap(8*time.Second + time.Microsecond)}, coalesced},
	} {
		f := serve(t, script{"Lock": doneBy("ann", test.sinceLastRun)})
		log := make(logLines, 100)
		client := configure(t, Config{Endpoints: f.URL, Logger: log.logger(slog.LevelWarn)})

		_, err := client.Every(t.Context(), "a", 13*time.Second, nil, test.options...)
		wantError(t, err, nil)
		want(t, len(log), 1)
		wantLine(t, log, test.warning)
	}
}

func TestScheduledTimeAgesTheRunButNotItsRetention(t *testing.T) {
	t.Parallel()
	f := serve(t, nil)
	client := connect(t, f)
	for _, age := range []time.Duration{7 * time.Hour, -time.Hour} {
		_, err := client.Every(t.Context(), "a", time.Hour, noWork, StartedAt(time.Now().Add(-age)))
		wantError(t, err, nil)

		elapsed := time.Duration(next(t, f.seen["Lock"]).Schedule.ElapsedMs) * time.Millisecond
		want(t, elapsed >= max(age, 0) && elapsed < max(age, 0)+long, true)
		want(t, next(t, f.seen["Unlock"]).KeepMs > 2_900_000, true)
	}

	_, err := client.Every(t.Context(), "a", time.Hour, nil, StartedAt(time.Time{}))
	wantError(t, err, ErrInvalid, "StartedAt")
	_, err = client.Once(t.Context(), "a", time.Hour, nil, StartedAt(time.Now()))
	wantError(t, err, ErrInvalid, "Every")
}
