"""
Keeps the guards that `acquire` has returned until they are released or lost.

A lock stays held even if the application has no reference to its guard. But a lock that is left to expire is never released, so lost guards
are swept. Nothing here takes a mutex, because signal handlers and forked children acquire locks too.
"""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from ._base import GuardBase

GuardT = TypeVar("GuardT", bound="GuardBase")

#: The size of `acquired` that triggers the first sweep. It is small, because each guard can keep a client and its threads alive.
SWEEP_SIZE_MIN = 16

#: The guards that are neither released nor swept.
acquired: set[GuardBase] = set()

#: Doubles with the number of held locks, so that sweeps take constant time per acquire.
_sweep_size = SWEEP_SIZE_MIN


class Acquisitions(dict[GuardT, object]):
    """The guards that a lock object's `release` chooses from, oldest first, each with the thread, task or frame that acquired it."""

    def merge_swept(self) -> None:
        """
        Replaces each run of one caller's swept guards with the newest of them, which counts the others. Each of the caller's releases must
        still fail, instead of releasing a permit that is held. The threads and tasks that have ended count as one caller.
        """
        newest: dict[object, GuardT] = {}
        for guard, caller in self.copy().items():
            key = _ENDED if _has_ended(caller) else caller
            older = newest.get(key)
            newest[key] = guard
            if older is not None and older._is_swept and guard._is_swept and self.pop(older, _GONE) is not _GONE:
                guard._older_losses += older._older_losses + 1


_ENDED = object()
_GONE = object()


def _has_ended(caller: object) -> bool:
    done = getattr(caller, "done", None)
    return done is not None and bool(done())


def keep(guard: GuardBase) -> None:
    global _sweep_size
    acquired.add(guard)
    if len(acquired) >= _sweep_size:
        _sweep()
        _sweep_size = max(SWEEP_SIZE_MIN, 2 * len(acquired))


def _sweep() -> None:
    locks: dict[int, Acquisitions[GuardBase]] = {}
    for guard in acquired.copy():
        # Reading a block's state would count as its work having noticed that the client is closed.
        if guard._is_in_block() or guard.state not in ("lost", "released"):
            continue
        acquired.discard(guard)
        guard._is_swept = True
        # Past its maximum hold time, a lock is lost while its lease still runs. Dropping the guard must not release it.
        weakref.finalize(guard, guard._native.abandon_if_overdue).atexit = False
        if (acquisitions := guard._noted_in()) is not None:
            locks[id(acquisitions)] = acquisitions

    for acquisitions in locks.values():
        acquisitions.merge_swept()
