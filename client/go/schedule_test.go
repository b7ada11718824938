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

func TestOwnLateRunDoesNotCancelTheNextOne(t *testing.T) {
	t.Parallel()
	for _, owner := range []string{"ann", "billing/ann"} {
		const step = 50 * time.Millisecond
		skip := func(c call) string { time.Sleep(step); return doneBy(owner, 40*time.Minute)(c) }
		f := serve(t, script{"Lock": inTurn(skip, say(granted))})
		log := make(logLines, 100)
		logger := log.logger(slog.LevelWarn)
		client := configure(t, Config{Endpoints: f.URL, Owner: "ann", Logger: logger})
		onSkip := OnSkip(func(time.Duration) { t.Error("the first skip was reported") })

		ran, err := client.Every(t.Context(), "a", time.Hour, noWork, Wait(long), onSkip)
		want(t, [3]any{ran, err, len(log)}, [3]any{true, nil, 0})

		want(t, next(t, f.seen["Lock"]).Schedule.MinGapMs, 0)
		second := next(t, f.seen["Lock"])
		want(t, second.Schedule.MinGapMs, 1_800_000)
		want(t, second.Schedule.ElapsedMs >= step.Milliseconds(), true)
		want(t, second.WaitMs <= (long-step).Milliseconds()+1, true)
		want(t, next(t, f.seen["Unlock"]).KeepMs > 2_900_000, true)
	}
}

func TestEveryAsksAgainOnlyOnceAndOnlyAfterItsOwnLateRun(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		response func(call) string
		options  []Option
		requests int
	}{
		"skipped again": {doneBy("ann", 40*time.Minute), nil, 2},
		"another owner": {doneBy("joann", 40*time.Minute), nil, 1},
		"longer owner":  {doneBy("billing/team/ann", 40*time.Minute), nil, 1},
		"this period":   {doneBy("ann", 30*time.Minute), nil, 1},
		"explicit gap":  {doneBy("ann", 40*time.Minute), []Option{MinGap(50 * time.Minute)}, 1},
	} {
		t.Run(name, func(t *testing.T) {
			f := serve(t, script{"Lock": test.response})
			client := configure(t, Config{Endpoints: f.URL, Owner: "ann"})
			skips := 0
			options := append(test.options, OnSkip(func(time.Duration) { skips++ }))

			ran, err := client.Every(t.Context(), "a", time.Hour, nil, options...)
			want(t, [3]any{ran, err, skips}, [3]any{false, nil, 1})
			want(t, len(f.seen["Lock"]), test.requests)
		})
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
