package raftlock

import (
	"syscall"
	"time"
	"unsafe"
)

// now reads the clock that leases are measured with. Unlike Go's monotonic clock, CLOCK_BOOTTIME
// keeps running during suspend.
func now() time.Duration {
	const clockBoottime = 7
	var t syscall.Timespec
	if _, _, errno := syscall.RawSyscall(syscall.SYS_CLOCK_GETTIME, clockBoottime, uintptr(unsafe.Pointer(&t)), 0); errno != 0 {
		panic("raftlock: cannot read CLOCK_BOOTTIME, which is required to track leases: " + errno.Error())
	}
	return time.Duration(t.Nano())
}
