"""
Tracks the releases of locks with `background_release`, so that the client's next acquisition of a lock can wait for them.

The SDK sends and retries a release whether or not its call is polled, and `close` waits for it. So no thread watches these calls: they are
polled by acquisitions of the same lock name, and when the table is full. There is no mutex, which a signal handler or a forked child could
find locked. Every update is a single operation on a dict or a set.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from ._doorbell import POLL_INTERVAL
from ._types import RaftLockError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from . import _raftlock

#: Beyond this many, callers wait for their own release, so that a slow cluster slows the application down and memory stays bounded.
PENDING_MAX = 1024

#: Releases are indexed by a hash of the lock name, because removing an empty set for each name would need a mutex.
BUCKETS = 256


class Release:
    """A release that was sent. Any number of threads and tasks can wait for it. It ends within the client's connect timeout."""

    def __init__(self, call: _raftlock.Call[None], names: Sequence[str]) -> None:
        self.names = names
        self._call = call
        self._sent = time.monotonic()

    def poll(self, doorbell: _raftlock.Doorbell | None, number: int) -> tuple[None] | None:
        """Like `Call.poll`, but a failed release has also ended: the event hook and the logger report a loss."""
        try:
            return self._call.poll(doorbell, number)
        except RaftLockError:
            pass
        except RuntimeError as error:
            # Another waiter took the result, or the call belongs to the parent process. Other errors come from signal handlers.
            if not str(error).startswith("this call has finished"):
                raise
        return (None,)

    def cancel(self) -> None:
        """Does nothing, because the call must outlive a waiter that is interrupted."""

    def poll_interval(self) -> float:
        """A call only wakes the waiter that polled it last, so waiters also poll on a timer, which backs off during an outage."""
        return max(POLL_INTERVAL, (time.monotonic() - self._sent) / 10)


class Releases:
    """The background releases of one client that are not yet known to have ended."""

    def __init__(self) -> None:
        #: Oldest first.
        self.pending: dict[Release, None] = {}
        self._buckets: dict[int, set[Release]] = {}

    def start(self, guard: _raftlock.Guard) -> Release | None:
        """Sends the release, and returns it if the caller must wait for it. Raises `LockLost` if the client knows of a loss."""
        call = guard.release()
        # The first poll reports a lease that expired just as the release began.
        if call.poll(None, 0) is not None:
            return None
        release = Release(call, guard.names)
        for name in release.names:
            self._buckets.setdefault(hash(name) % BUCKETS, set()).add(release)
        self.pending[release] = None
        if len(self.pending) > PENDING_MAX:
            self._remove_ended()
        # A lock past its maximum hold time is released, but the call reports the loss only with the cluster's response.
        if guard.state() == "lost":
            guard.check()
        return release if len(self.pending) > PENDING_MAX else None

    def of(self, names: Sequence[str]) -> list[Release]:
        """The releases that an acquisition of these locks must wait for."""
        found = []
        for name in names:
            for release in self._buckets.get(hash(name) % BUCKETS, set()).copy():
                if name in release.names:
                    found.append(release)
        return found

    def remove(self, release: Release) -> None:
        for name in release.names:
            self._buckets.get(hash(name) % BUCKETS, set()).discard(release)
        self.pending.pop(release, None)

    def _remove_ended(self) -> None:
        """Releases end roughly in order, so this stops at the first that is pending."""
        for release in self.pending.copy():
            if release.poll(None, 0) is None:
                return
            self.remove(release)
