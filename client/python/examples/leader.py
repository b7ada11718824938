"""A leader that stops in order: after SIGTERM it ends its job, and a process that waits ends at once. RAFTLOCK_ENDPOINTS names the servers."""

import signal
import sys
import time

import raftlock

is_leading = must_stop = False


def stop(*_: object) -> None:
    global must_stop
    must_stop = True
    if not is_leading:
        sys.exit()


def schedule(guard: raftlock.Guard) -> None:
    global is_leading
    is_leading = True
    try:
        while not must_stop:
            guard.check()
            print("a job begins", flush=True)
            time.sleep(0.5)  # your job
            print("it is done", flush=True)
    finally:
        is_leading = False
        if must_stop and not guard.held:  # after a loss, `lead` would wait again
            sys.exit()


signal.signal(signal.SIGTERM, stop)
raftlock.Client().lock("orderly-leader", ttl=10).lead(schedule)
