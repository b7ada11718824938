"""Lets a thread or greenlet wait for the SDK, even if the process has run out of file descriptors."""

from __future__ import annotations

import os
import resource
import select
import time
from collections import deque

from . import _raftlock

#: How often a caller without a doorbell polls, in seconds. A holder is notified at least 50 ms before its lease expires.
POLL_INTERVAL = 0.005

#: Longest single wait in the system call, in seconds. It takes a 32-bit number of milliseconds.
POLL_MAX = 1_000_000

#: The most idle doorbells. A busy thread takes one soon after it returns one, so the pool only has to absorb fluctuations.
IDLE_MAX = 16

#: The pool keeps one doorbell for this many descriptors of the process's limit. A doorbell has two, so the pool uses at most 1/32 of it.
DESCRIPTORS_PER_IDLE = 64


def try_doorbell() -> _raftlock.Doorbell | None:
    """Returns `None` if there are no descriptors for the socket. The caller then polls, so that it still learns of a loss."""
    try:
        return _raftlock.Doorbell()
    except OSError:
        return None


class Pool:
    """
    The idle doorbells of one process. Creating and closing a socket pair for each call would take five system calls.

    A caller returns a doorbell to the pool that it came from, so one that is in use during a fork never enters the child's pool. The pool
    has no mutex, which a signal handler or a forked child could find locked. An interrupt at worst drops a doorbell, which closes it.
    """

    def __init__(self) -> None:
        self.process_id: int | None = os.getpid()
        self.idle: deque[_raftlock.Doorbell] = deque(maxlen=IDLE_MAX)
        self._capacity = 0

    def take(self) -> _raftlock.Doorbell | None:
        """The doorbell may still ring for its previous call, which costs one extra poll."""
        try:
            return self.idle.pop()
        except IndexError:
            self._capacity = resource.getrlimit(resource.RLIMIT_NOFILE)[0] // DESCRIPTORS_PER_IDLE
            return try_doorbell()

    def put(self, doorbell: _raftlock.Doorbell | None) -> None:
        if doorbell is not None and len(self.idle) < self._capacity:
            self.idle.append(doorbell)

    def wait(self, doorbell: _raftlock.Doorbell | None, seconds: float) -> None:
        """`select.poll` and `time.sleep` are looked up at each call, so that they may be gevent's."""
        if doorbell is None:
            time.sleep(min(seconds, POLL_INTERVAL))
            return
        readable = select.poll()
        readable.register(doorbell.fileno(), select.POLLIN)
        readable.poll(1000 * min(seconds, POLL_MAX))
        # A forked child must not take the parent's wake-up from the shared socket. `process_id` is read last, because a signal handler
        # can fork as `getpid` returns.
        if os.getpid() == self.process_id:
            doorbell.answer()


_pool = Pool()

#: Pools inherited through a fork in C, as in uWSGI. They stay open, because the child may have closed and reused their descriptors.
_inherited: list[Pool] = []


def current_pool() -> Pool:
    """The pool of this process. A fork in C runs no `os.register_at_fork` hooks, so this checks the process ID."""
    global _pool
    if os.getpid() != _pool.process_id:
        _inherited.append(_pool)
        _pool = Pool()
    return _pool


def _replace_pool() -> None:
    global _pool
    inherited, _pool = _pool, Pool()
    inherited.process_id = None
    inherited.idle.clear()


os.register_at_fork(after_in_child=_replace_pool)
