package raftlock

import (
	"context"
	"errors"
	"net/netip"
	"strings"
	"testing"
	"time"
)

func rejectsSingleServer(c call) bool {
	return c.http.Header.Get("Raftlock-No-Single-Server") != ""
}

// alone starts the only server of a cluster.
func alone(t *testing.T, cluster string) *fake {
	guard := func(respond func(call) string) func(call) string {
		return func(c call) string {
			c.writer.Header().Set("Raftlock-Cluster-Id", cluster)
			if rejectsSingleServer(c) {
				return refuse("failed_precondition", "SINGLE_SERVER", "", "")(c)
			}
			return respond(c)
		}
	}
	return serve(t, script{
		"Batch":   guard(call.split),
		"GetLock": guard(say(`{}`)),
		"probe":   guard(say(`{}`)),
		"Watch":   guard(say(`{"locks":[{}]}` + "\n")),
		"Lock":    from(cluster, granted),
		"Unlock":  from(cluster, success),
	})
}

func TestServersThatAreEachAloneGrantNothing(t *testing.T) {
	t.Parallel()
	one := alone(t, "X")
	two := alone(t, "Y")
	client := configure(t, Config{Endpoints: Endpoints(one.URL, two.URL), ConnectTimeout: callTimeout})

	errs := together(3, func(i int) (err error) {
		switch i {
		case 0:
			_, err = client.Lock(t.Context(), "a")
		case 1:
			_, err = client.Get(t.Context(), "a")
		case 2:
			for _, err = range client.Watch(t.Context(), "a") {
				break
			}
		}
		return err
	})

	for _, err := range errs {
		wantError(t, err, ErrUnavailable,
			"is alone in cluster X, but "+two.Listener.Addr().String()+" belongs to cluster Y; ",
			"is alone in cluster Y, but "+one.Listener.Addr().String()+" belongs to cluster X; ",
			"start the servers as one cluster with --seeds, or list only one of them")
		want(t, strings.Contains(err.Error(), "TLS"), false)
	}
	for _, f := range []*fake{one, two} {
		want(t, len(f.seen["Lock"])+len(f.seen["Unlock"]), 0)
		want(t, len(f.seen["probe"]), 1)
	}
}

func TestLoneServerBesideAClusterIsSkipped(t *testing.T) {
	t.Parallel()
	stray := alone(t, "X")
	client := connect(t, stray, serve(t, script{"probe": noLeader}))

	mustLock(t, client)
	want(t, client.cluster.identity(), "ours")
	want(t, len(stray.seen["Lock"]), 0)
}

func TestLoneServerIsComparedWithANameThatResolvesLater(t *testing.T) {
	t.Parallel()
	stray := alone(t, "X")
	member := strings.Replace(serve(t, nil).URL, "127.0.0.1", "member.test", 1)
	client := configure(t, Config{Endpoints: Endpoints(stray.URL, member)})
	client.cluster.resolve = func(context.Context, string, string) ([]netip.Addr, error) {
		<-stray.seen["Batch"]
		return []netip.Addr{netip.MustParseAddr("127.0.0.1")}, nil
	}

	mustLock(t, client)
	want(t, client.cluster.identity(), "ours")
}

func TestOneServerUnderTwoAddressesIsUsedAfterOneSurvey(t *testing.T) {
	t.Parallel()
	first := alone(t, "X")
	second := alone(t, "X")
	client := connect(t, first, second)

	errs := together(10, func(int) error { return client.Do(t.Context(), "a", noWork) })
	wantError(t, errors.Join(errs...), nil)
	want(t, len(first.seen["Lock"]), 10)
	want(t, len(second.seen["probe"]), 1)
	want(t, len(client.cluster.errorsSince(time.Nanosecond)), 0)
	eventually(t, func() bool { return second.closed.Load() == second.sockets.Load() })
}

func TestCanceledCallLeavesTheSurveyRunningAndNothingToRelease(t *testing.T) {
	t.Parallel()
	stray := alone(t, "X")
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	returned := make(chan struct{})
	member := serve(t, script{"probe": func(call) string { cancel(); <-returned; return `{}` }})
	client := connect(t, stray, member)

	_, err := client.Lock(ctx, "a")
	close(returned)
	wantError(t, err, context.Canceled)

	mustLock(t, client)
	want(t, client.cluster.identity(), "ours")
	want(t, len(member.seen["probe"]), 1)
	want(t, len(member.seen["Unlock"]), 0)
}

func TestLoneServerIsUsedIfTheOtherEndpointsAreDown(t *testing.T) {
	t.Parallel()
	f := alone(t, "X")
	frozen := serve(t, script{"probe": never})
	proxy := serve(t, script{"probe": from("", "")})
	client := configure(t, Config{Endpoints: Endpoints(f.URL, refusing(t, f), frozen.URL, proxy.URL)})
	client.cluster.surveyLimit = surveyLimit

	mustLock(t, client)
	want(t, client.cluster.identity(), "X")
}

func TestOnlyTheFirstCallWithSeveralAddressesRejectsASingleServer(t *testing.T) {
	t.Parallel()
	one := serve(t, nil)
	two := serve(t, nil)
	client := connect(t, one, two)
	for _, isFirst := range []bool{true, false} {
		mustLock(t, client)
		want(t, rejectsSingleServer(next(t, one.seen["Batch"])), isFirst)
	}
	want(t, two.sockets.Load(), 0)

	mustLock(t, connect(t, two))
	want(t, rejectsSingleServer(next(t, two.seen["Batch"])), false)
}
