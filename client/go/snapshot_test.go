package raftlock

import (
	"bytes"
	"crypto/rand"
	"os"
	"os/exec"
	"testing"
)

// Machines that are restored from one snapshot can draw the same random numbers.
func TestRequestIDsDifferAlthoughTheRandomNumbersRepeat(t *testing.T) {
	t.Parallel()
	// Other tests' connections use rand.Reader too, so only a new process may replace it.
	if os.Getenv("REPEAT_RANDOM_NUMBERS") == "" {
		child := exec.Command(os.Args[0], "-test.run=^"+t.Name()+"$")
		child.Env = append(os.Environ(), "REPEAT_RANDOM_NUMBERS=1")
		if output, err := child.CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, output)
		}
		return
	}

	rand.Reader = bytes.NewReader(make([]byte, 1024))
	f := serve(t, nil)
	client := connect(t, f)

	wantError(t, mustLock(t, client).Release(), nil)
	wantError(t, mustLock(t, client).Release(), nil)
	first := next(t, f.seen["Lock"])
	second := next(t, f.seen["Lock"])
	want(t, first.ID != second.ID, true)
}
