//go:build !linux

package raftlock

import "time"

var started = time.Now()

// now reads the clock of leases. It is monotonic, but may stand still while the machine sleeps.
func now() time.Duration { return time.Since(started) }
