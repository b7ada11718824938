package raftlock

import (
	"context"
	"testing"
	"time"
)

func TestAStoppedJobIsDoneOnlyIfItCannotHaveSeenTheStop(t *testing.T) {
	t.Parallel()
	type job func(ctx context.Context, lock *Lock, stop func())
	for name, test := range map[string]struct {
		job    job
		keepMs int64 // 0 if the job is not marked done
	}{
		"waits for Done": {func(ctx context.Context, _ *Lock, stop func()) {
			done := ctx.Done()
			stop()
			<-done
		}, 0},
		"reads Err": {func(ctx context.Context, _ *Lock, stop func()) {
			stop()
			_ = ctx.Err()
		}, 0},
		"reads the cause": {func(ctx context.Context, _ *Lock, stop func()) {
			stop()
			_ = context.Cause(ctx)
		}, 0},
		"uses a child context": {func(ctx context.Context, _ *Lock, stop func()) {
			child, cancel := context.WithTimeout(ctx, off)
			defer cancel()
			stop()
			<-child.Done()
		}, 0},
		"uses the lock's context": {func(_ context.Context, lock *Lock, stop func()) {
			stop()
			<-lock.Context().Done()
		}, 0},
		"checks": {func(_ context.Context, lock *Lock, stop func()) {
			stop()
			lock.Check()
		}, 0},
		"ignores the stop": {func(_ context.Context, _ *Lock, stop func()) { stop() }, 5000},
		"checks only before the stop": {func(ctx context.Context, lock *Lock, stop func()) {
			_ = ctx.Err()
			lock.Check()
			stop()
		}, 5000},
		"drains with a detached context": {func(ctx context.Context, _ *Lock, stop func()) {
			detached, cancel := context.WithTimeout(context.WithoutCancel(ctx), off)
			defer cancel()
			stop()
			_ = context.Cause(detached)
		}, 5000},
		"calls Finish": {func(ctx context.Context, lock *Lock, stop func()) {
			stop()
			<-ctx.Done()
			lock.Finish(context.WithoutCancel(ctx), time.Second)
		}, 1000},
	} {
		for _, how := range []string{"Close", "cancel"} {
			t.Run(name+"/"+how, func(t *testing.T) {
				f := serve(t, nil)
				client := connect(t, f)
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()

				work := func(ctx context.Context, lock *Lock) error {
					test.job(ctx, lock, func() {
						if how == "Close" {
							go client.Close()
						} else {
							cancel()
						}
						next(t, lock.ctx.Done())
					})
					return nil
				}
				_, err := client.Once(ctx, "a", 5*time.Second, work)

				want(t, next(t, f.seen["Unlock"]).KeepMs, test.keepMs)
				if test.keepMs == 0 {
					wantError(t, err, ErrMayRunAgain, "told to stop", "Finish")
				} else {
					wantError(t, err, nil)
				}
			})
		}
	}
}
