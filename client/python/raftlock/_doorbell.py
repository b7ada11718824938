"""Lets a thread or greenlet wait for the SDK, even if the process has run out of file descriptors."""

from __future__ import annotations

from . import _raftlock

#: How often a caller without a doorbell polls, in seconds. A holder is notified at least 50 ms before its lease expires.
POLL_INTERVAL = 0.005


def try_doorbell() -> _raftlock.Doorbell | None:
    """Returns `None` if there are no descriptors for the socket. The caller then polls, so that it still learns of a loss."""
    try:
        return _raftlock.Doorbell()
    except OSError:
        return None
