package main

// This file implements the conformance driver's commands that take positional arguments instead of options.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"raftlock"
)

var errNoLock = errors.New("this ID has no lock")

func (t *task) update(lock *raftlock.Lock, verb, argument string) (err error) {
	if lock == nil {
		return errNoLock
	}
	var done string
	switch ctx := context.Background(); verb {
	case "extend":
		done, err = "extended", lock.Extend(ctx, millis(argument))
	case "annotate":
		key, value, _ := strings.Cut(argument, ":")
		done, err = "annotated", lock.Annotate(ctx, map[string]string{key: value})
	case "mark":
		done, err = "marked", lock.Finish(ctx, millis(argument))
	}
	if errors.Is(err, raftlock.ErrLost) || errors.Is(err, raftlock.ErrReleased) {
		t.say("error lost", oneLine(err))
		return nil
	} else if err == nil {
		t.say(done)
	}
	return err
}

func (t *task) query(verb string, arguments []string) error {
	arguments = append(arguments, "", "")
	name := arguments[0]
	token, _ := strconv.ParseUint(arguments[1], 10, 64)
	switch verb {
	case "list":
		locks, err := t.client.List(t.ctx, name)
		var entries []string
		for _, lock := range locks {
			entries = append(entries, fmt.Sprintf("%s=%d", lock.Name, lock.Token))
		}
		return t.sayUnless(err, "locks", list(entries))
	case "revoke":
		revoked, err := t.client.Revoke(t.ctx, name, token, strings.TrimSpace(strings.Join(arguments[2:], " ")))
		return t.sayUnless(err, "revocation", revoked)
	case "holds":
		holds, err := t.client.Holds(t.ctx, name, token)
		return t.sayUnless(err, "holds", holds)
	}
	for change, err := range t.client.WatchAll(t.ctx, name) {
		t.report(t.sayUnless(err, "change", change.Name, tokens(change.Info)))
	}
	return nil
}

func (t *task) tellStub(arguments []string) error {
	tell := map[string]func(string){"deny": t.stub.Deny, "grant": t.stub.Grant, "lose": t.stub.Lose}
	if t.stub == nil || len(arguments) != 2 || tell[arguments[0]] == nil {
		return errors.New("expected DRIVER_STUB, and deny, grant or lose with a lock name")
	}
	tell[arguments[0]](arguments[1])
	t.say("stubbed")
	return nil
}

func (t *task) tellClient(order string) {
	switch order {
	case "close":
		t.close()
		t.say("closed")
	case "exit":
		os.Exit(0)
	case "block-log":
		isLogBlocked.Store(true)
		t.say("blocked")
	}
}

// starve deprives the client of CPU time for span, by running thousands of busy goroutines.
func (t *task) starve(span time.Duration) {
	t.say("starving")
	var busy sync.WaitGroup
	end := time.Now().Add(span)
	for range 2000 {
		busy.Add(1)
		go func() {
			defer busy.Done()
			for time.Now().Before(end) {
			}
		}()
	}
	busy.Wait()
	t.say("recovered")
}

func (t *task) sayUnless(err error, words ...any) error {
	if err == nil {
		t.say(words...)
	}
	return err
}

func tokens(info raftlock.Info) string {
	var all []string
	for _, holder := range info.Holders {
		all = append(all, fmt.Sprint(holder.Token))
	}
	return list(all)
}

func list(entries []string) string { return cmp.Or(strings.Join(entries, ","), "-") }
