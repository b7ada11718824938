// Runs the README's metrics snippet as written. Needs the raftlock binary in PATH.
package examples

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// program surrounds the snippet. Its counters print their labels, and its leader asks three times
// for a lock whose holder hangs.
const program = `package main

import (
	"context"
	"fmt"
	"time"

	"raftlock"
	"raftlock/raftlocktest"
)

type metric string

func (m metric) WithLabelValues(value string) metric { return m + " " + metric(value) }
func (m metric) Inc()                                { fmt.Println(m) }
func (m metric) Observe(float64)                     {}

const lockWait, lockHold, locksLost, lockFailures metric = "wait", "hold", "lost", "failures"

func main() {
	ctx := context.Background()
	server := must(raftlocktest.StartServer(ctx))
	defer server.Close()

	holder := must(raftlock.New(raftlock.Config{Endpoints: server.Endpoint}))
	must(holder.Lock(ctx, "hung"))
	must(0, snippet(ctx, []string{server.Endpoint}))
}

func snippet(ctx context.Context, servers []string) error {
	var client *raftlock.Client
	defer func() { client.Close() }()
	schedule := func(ctx context.Context, _ *raftlock.Lock) error {
		for range 3 {
			client.Lock(ctx, "hung", raftlock.Wait(50*time.Millisecond))
		}
		return nil
	}
	SNIPPET
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
`

func TestTheMetricsSnippetCountsTimeoutsBehindAHungHolder(t *testing.T) {
	readme, err := os.ReadFile("../README.md")
	if err != nil {
		t.Fatal(err)
	}
	snippet := regexp.MustCompile("(?s)```go\n(hook := .*?)```").FindSubmatch(readme)
	if snippet == nil {
		t.Fatal("the README has no metrics snippet")
	}

	file := filepath.Join(t.TempDir(), "main.go")
	source := strings.Replace(program, "SNIPPET", string(snippet[1]), 1)
	if err := os.WriteFile(file, []byte(source), 0o600); err != nil {
		t.Fatal(err)
	}

	run := exec.CommandContext(t.Context(), "go", "run", file)
	run.Env = append(os.Environ(), "RAFTLOCK_TLS=", "RAFTLOCK_AUTH_TOKEN=", "RAFTLOCK_AUTH_TOKEN_FILE=")
	run.Stderr = os.Stderr
	output, err := run.Output()
	if err != nil || string(output) != strings.Repeat("failures timeout\n", 3) {
		t.Fatalf("got the counts %q and the error %v", output, err)
	}
}
