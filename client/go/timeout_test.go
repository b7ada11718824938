package raftlock

import (
	"context"
	"testing"
	"time"
)

// The timeout recipe of docs/reference/clients.md. The outage begins when the work has committed, and
// the context ends during the release.
func TestTimeoutDuringTheReleaseDoesNotFailCommittedWork(t *testing.T) {
	t.Parallel()
	ctx, expire := context.WithCancelCause(t.Context())
	defer expire(nil)
	outage := func(c call) string { expire(context.DeadlineExceeded); return never(c) }
	client := connect(t, serve(t, script{"Unlock": outage}))

	wantError(t, client.Do(ctx, "a", noWork, LockDelay(5*time.Second)), nil)
	wantError(t, context.Cause(ctx), context.DeadlineExceeded)
}
