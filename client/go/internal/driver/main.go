// The driver connects this client to the conformance suite (tests/conformance/suite).
// It reads commands from stdin, runs each concurrently, and prints lines that begin with the command's ID.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"raftlock"
)

var errFailed = errors.New("the work was told to fail")

// endOfInput is closed at the end of stdin. It stops stubborn work.
var endOfInput = make(chan struct{})

// updates are the commands whose argument applies to a held lock.
var updates = map[string]bool{"extend": true, "annotate": true, "mark": true}

// task is a command that later lines can refer to.
type task struct {
	id string
	*subject
	ctx     context.Context
	cancel  context.CancelFunc
	working context.Context // canceled by the finish and fail commands
	finish  context.CancelCauseFunc
	held    atomic.Pointer[raftlock.Lock]

	name, file   string
	options      []raftlock.Option
	keep, period time.Duration
	isStubborn   bool
	isQuiet      bool
}

func main() {
	client, err := newSubject()
	if err != nil {
		(&task{id: "-"}).report(err)
		os.Exit(1)
	}
	time.Sleep(time.Nanosecond) // opens the runtime's poller early, because failing to open it later would be fatal
	fmt.Println("- ready", strings.TrimPrefix(runtime.Version(), "go"))
	tasks := map[string]*task{}
	var running sync.WaitGroup
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Split(lines.Text(), " ")
		if len(words) < 2 {
			continue
		}
		t := tasks[words[0]]
		if t == nil || len(words) > 2 && !updates[words[1]] {
			t = &task{id: words[0], subject: client, keep: time.Minute}
			t.ctx, t.cancel = context.WithCancel(context.Background())
			t.working, t.finish = context.WithCancelCause(context.Background())
			tasks[t.id] = t
			if err := t.parse(words[1], words[2:]); err != nil {
				t.report(err)
				continue
			}
		}
		running.Add(1)
		go func() {
			defer running.Done()
			t.report(t.run(words[1], words[2:]))
		}()
	}
	close(endOfInput)
	client.close()
	running.Wait()
	client.stopServer()
}

func (t *task) parse(verb string, words []string) error {
	if len(words) == 0 {
		return errors.New("unknown ID")
	} else if verb == "revoke" || verb == "holds" || verb == "stub" {
		return nil // these have arguments instead of options
	}
	names := strings.Split(words[0], ",")
	t.name, t.options, words = names[0], []raftlock.Option{raftlock.Also(names[1:]...)}, words[1:]
	if verb == "work" && len(words) > 0 {
		t.file, words = words[0], words[1:]
	}
	for _, word := range words {
		key, value, _ := strings.Cut(word, "=")
		var number, capacity int
		fmt.Sscanf(value, "%d/%d", &number, &capacity)
		switch span := time.Duration(number) * time.Millisecond; key {
		case "":
		case "ttl":
			t.options = append(t.options, raftlock.TTL(span))
		case "wait":
			t.options = append(t.options, raftlock.Wait(span))
		case "shared":
			t.options = append(t.options, raftlock.Shared())
		case "permits":
			t.options = append(t.options, raftlock.Permits(number, capacity))
		case "meta":
			key, value, _ := strings.Cut(value, ":")
			t.options = append(t.options, raftlock.Metadata(key, value))
		case "renew":
			if number == 0 {
				t.options = append(t.options, raftlock.NoAutoRenew())
			}
		case "background":
			t.options = append(t.options, raftlock.AsyncRelease())
		case "delay":
			t.options = append(t.options, raftlock.LockDelay(span))
		case "max":
			t.options = append(t.options, raftlock.MaxHold(span))
		case "stubborn":
			t.isStubborn = true
		case "quiet":
			t.isQuiet = true
		case "keep":
			t.keep = span
		case "period":
			t.period = span
		case "age":
			t.options = append(t.options, raftlock.StartedAt(time.Now().Add(-span)))
		case "gap":
			t.options = append(t.options, raftlock.MinGap(span))
		default:
			return fmt.Errorf("unknown option %q", word)
		}
	}
	return nil
}

func (t *task) run(verb string, arguments []string) error {
	switch lock := t.held.Load(); verb {
	case "lock":
		return t.lock()
	case "block":
		return t.sayUnless(t.locker.Do(t.ctx, t.name, t.job, t.options...), "ran")
	case "client":
		t.tellClient(t.name)
	case "once":
		return t.once()
	case "every":
		return t.every()
	case "lead":
		return t.lead()
	case "work":
		return t.work()
	case "get":
		return t.state(t.client.Get(t.ctx, t.name))
	case "watch":
		for info, err := range t.client.Watch(t.ctx, t.name) {
			t.report(t.state(info, err))
		}
	case "list", "watchall", "revoke", "holds":
		return t.query(verb, arguments)
	case "extend", "annotate", "mark":
		return t.update(lock, verb, strings.Join(arguments, " "))
	case "starve":
		t.starve(millis(t.name))
	case "stub":
		return t.tellStub(arguments)
	case "remaining":
		if lock == nil {
			return errNoLock
		}
		t.say("remaining", lock.Remaining().Milliseconds())
	case "cancel":
		t.cancel()
	case "finish":
		t.finish(nil)
	case "fail":
		t.finish(errFailed)
	case "check":
		if lock != nil && lock.Check() == nil {
			t.say("valid")
		} else {
			t.say("invalid")
		}
	case "release":
		if lock != nil {
			lock.Release()
		}
		t.say("released")
	default:
		return fmt.Errorf("unknown command %q", verb)
	}
	return nil
}

func (t *task) lock() error {
	lock, err := t.locker.Lock(t.ctx, t.name, t.options...)
	if err != nil {
		return err
	}
	t.held.Store(lock)
	t.say("held", lock.Token())
	select {
	case <-lock.Revoked():
	case <-lock.Context().Done():
	}
	if revocation := lock.Revocation(); revocation.By != "" {
		t.say("revoked", revocation.By, revocation.Reason)
	}
	<-lock.Context().Done()
	t.sayIfLost(lock.Context())

	if context.Cause(lock.Context()) != raftlock.ErrReleased {
		<-endOfInput
		lock.Release()
	}
	return nil
}

func (t *task) sayIfLost(ctx context.Context) {
	var loss *raftlock.LostError
	if errors.As(context.Cause(ctx), &loss) {
		t.say("lost", loss.Cause)
	}
}

func (t *task) once() error {
	ran, err := t.locker.Once(t.ctx, t.name, t.keep, t.job, t.options...)
	if err == nil && ran {
		t.say("ran")
	} else if err == nil {
		t.say("done")
	}
	return err
}

func (t *task) every() error {
	onSkip := raftlock.OnSkip(func(sinceLastRun time.Duration) { t.say("done", sinceLastRun.Milliseconds()) })
	ran, err := t.locker.Every(t.ctx, t.name, t.period, t.job, append(t.options, onSkip)...)
	if err == nil && ran {
		t.say("ran")
	}
	return err
}

func (t *task) job(ctx context.Context, lock *raftlock.Lock) error {
	t.say("working", lock.Token())
	if t.isStubborn {
		ctx = context.Background()
	}
	select {
	case <-ctx.Done():
		if t.isQuiet {
			return nil
		}
		return context.Cause(ctx)
	case <-t.working.Done():
	case <-endOfInput:
		return raftlock.ErrClosed
	}
	if context.Cause(t.working) == errFailed {
		return errFailed
	}
	return nil
}

func (t *task) lead() error {
	err := t.locker.Lead(t.ctx, t.name, func(ctx context.Context, lock *raftlock.Lock) error {
		defer t.sayIfLost(ctx)
		return t.job(ctx, lock)
	}, t.options...)
	if err == nil {
		t.say("ran")
	}
	return err
}

func (t *task) work() error {
	file, err := os.OpenFile(t.file, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o644)
	if err != nil {
		return err
	}
	defer file.Close()
	for t.working.Err() == nil {
		err := t.locker.Do(t.working, t.name, func(_ context.Context, lock *raftlock.Lock) error {
			_, in := fmt.Fprintln(file, "in", lock.Token())
			time.Sleep(2 * time.Millisecond)
			_, out := fmt.Fprintln(file, "out", lock.Token())
			return errors.Join(in, out)
		}, t.options...)
		passes := errors.Is(err, raftlock.ErrLost) || errors.Is(err, raftlock.ErrUnavailable) || errors.Is(err, raftlock.ErrNotAcquired)
		if err != nil && !passes && t.working.Err() == nil {
			return err
		}
	}
	t.say("ran")
	return nil
}

func (t *task) state(info raftlock.Info, err error) error {
	if err != nil {
		return err
	}
	t.say("state", info.Waiters, tokens(info))
	return nil
}

func (t *task) report(err error) {
	is := func(kind error) bool { return errors.Is(err, kind) }
	switch text := oneLine(err); {
	case err == nil:
	case is(raftlock.ErrLost), is(raftlock.ErrMayRunAgain):
		t.say("unsure")
	case is(errFailed):
		t.say("failed")
	case is(raftlock.ErrNotAcquired):
		t.say("busy")
	case is(raftlock.ErrDone):
		t.say("done")
	case is(context.Canceled), is(raftlock.ErrClosed):
		t.say("cancelled")
	case is(raftlock.ErrInvalid):
		t.say("error invalid", text)
	case is(raftlock.ErrDenied):
		t.say("error denied", text)
	case is(raftlock.ErrUnavailable):
		t.say("error unavailable", text)
	case is(raftlock.ErrLimit):
		t.say("error limit", text)
	default:
		t.say("error other", text)
	}
}

// say prints a line with one write.
func (t *task) say(words ...any) { fmt.Println(append([]any{t.id}, words...)...) }
