//go:build !linux

package raftlock

import "time"

var started = time.Now()

// now reads the clock that leases are measured with. It is monotonic, but may stop while the
// machine is suspended.
func now() time.Duration { return time.Since(started) }
