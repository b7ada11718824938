package raftlock

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

func TestListReadsAllPages(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"ListLocks": inTurn(
		say(`{"locks":[{"resourceId":"j/a","fencingToken":"7","remainingMs":"1000"}],"nextPageToken":"more"}`),
		say(`{"locks":[{"resourceId":"j/b","done":true}]}`))})
	locks, err := connect(t, f).List(t.Context(), "j/")
	wantError(t, err, nil)
	want(t, [2]Summary(locks), [2]Summary{{Name: "j/a", Token: 7, Remaining: time.Second}, {Name: "j/b", Done: true}})
	for _, page := range []string{"", "more"} {
		c := next(t, f.seen["ListLocks"])
		want(t, [2]string{*c.Prefix, c.PageToken}, [2]string{"j/", page})
	}
}

func TestHoldsAndRevokeNameOneGrant(t *testing.T) {
	t.Parallel()
	holders := say(`{"holders":[{"fencingToken":"7"},{"fencingToken":"8","done":true}]}`)
	f := serve(t, script{"GetLock": holders, "probe": holders})
	client := connect(t, f)
	for _, token := range []uint64{0, 7, 8} {
		holds, err := client.Holds(t.Context(), "a", token)
		want(t, [2]any{holds, err}, [2]any{token == 7, nil})
	}
	revoked, err := client.Revoke(t.Context(), "a", 7, "stuck")
	c := next(t, f.seen["Revoke"])
	want(t, [5]any{revoked, err, c.Token, c.Reason, c.Owner}, [5]any{true, nil, uint64(7), "stuck", client.owner})
}

func TestPrefixWatchReportsWhatVanishedDuringAReconnect(t *testing.T) {
	t.Parallel()
	line := func(revision int, complete bool, names ...string) string {
		for i, name := range names {
			names[i] = fmt.Sprintf(`{"resourceId":%q,"holderCount":1}`, name)
		}
		return fmt.Sprintf(`{"revision":"%d","complete":%t,"locks":[%s]}`+"\n", revision, complete, strings.Join(names, ","))
	}
	f := serve(t, script{"Watch": inTurn(
		say(line(5, true, "a", "b", "c")),
		say(line(4, true)), // a server that is behind
		say(line(6, false, "b")),
		say(line(7, false, "b")+line(7, true, "c", "d")),
		refuse("permission_denied", "", "", ""))})
	var changes []string
	for change, err := range connect(t, f).WatchAll(t.Context(), "") {
		if err != nil {
			wantError(t, err, ErrDenied)
		} else {
			changes = append(changes, fmt.Sprint(change.Name, change.HolderCount))
		}
	}
	want(t, strings.Join(changes, " "), "a1 b1 c1 d1 a0")
	want(t, *next(t, f.seen["Watch"]).Prefix, "")
}
