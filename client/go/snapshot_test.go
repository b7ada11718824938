package raftlock

import (
	"bytes"
	"crypto/rand"
	"io"
	"testing"
)

// Machines that are restored from one snapshot can draw the same random numbers.
func TestRequestIDsDifferAlthoughTheRandomNumbersRepeat(t *testing.T) {
	defer func(before io.Reader) { rand.Reader = before }(rand.Reader)
	rand.Reader = bytes.NewReader(make([]byte, 1024))
	f := serve(t, nil)
	client := connect(t, f)

	wantError(t, mustLock(t, client).Release(), nil)
	wantError(t, mustLock(t, client).Release(), nil)
	first := next(t, f.seen["Lock"])
	second := next(t, f.seen["Lock"])
	want(t, first.ID != second.ID, true)
}
