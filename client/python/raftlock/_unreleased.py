"""
Keeps the guards that `acquire` has returned, until they are released or swept.

A lock stays held even if the application has no reference to its guard. But a lock that is left to expire is never released, so lost guards
are swept. Nothing here takes a mutex, because signal handlers and forked children acquire locks too.
"""

from __future__ import annotations

import threading
import time
import weakref
from typing import TYPE_CHECKING, Any, TypeVar

from ._types import LockLost

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import timedelta

    from . import _raftlock

GuardT = TypeVar("GuardT", bound="KeptGuard")

#: The size of `acquired` that triggers the first sweep. It is small, because each guard can keep a client and its threads alive.
SWEEP_SIZE_MIN = 16

#: The guards that are neither released nor swept.
acquired: set[KeptGuard] = set()

#: Doubles with the number of held locks, so that sweeps take constant time per acquire.
_sweep_size = SWEEP_SIZE_MIN

_GONE = object()


class KeptGuard:
    """The part of a guard that a sweep needs."""

    _client: Any
    _native: _raftlock.Guard
    _ttl: float | timedelta = 0
    _auto_renew = True
    #: The thread or task that called `acquire`. Weak, because a task's result can be the guard.
    _acquired_by: weakref.ref[object] | None = None
    _acquired_on: threading.Thread | None = None
    _acquired_at = 0.0
    #: Where its lock has noted it, if it was acquired without a block. Weak, to avoid a reference cycle.
    _noted_in: Callable[[], Acquisitions[Any] | None] | None = None
    #: When a sweep first found that the lock is no longer renewed.
    _unrenewed_at: float | None = None
    #: The cause of the loss, once the guard is swept.
    _swept_cause: str | None = None
    _counted_in: PrunedLosses | None = None

    def _is_in_block(self) -> bool:
        raise NotImplementedError

    def _acquisitions(self) -> Acquisitions[Any] | None:
        return self._noted_in() if self._noted_in is not None else None

    def _was_acquired_by(self, caller: object) -> bool:
        return caller is not None and self._acquired_by is not None and self._acquired_by() is caller

    def _delays_close_by(self, caller: object) -> bool:
        """`close` waits for a release only if the guard's acquirer is another thread or task that is still running."""
        acquirer = self._acquired_by() if self._acquired_by is not None else None
        return acquirer is not caller and not has_exited(acquirer)

    def _discard_for_close(self) -> None:
        """
        Releases the lock, unless it has no automatic renewal and so may be a cooldown. Its lock object keeps the guard, so that a later
        release raises `LockLost`.
        """
        acquired.discard(self)
        if self._auto_renew:
            self._native.discard_for_close()
        else:
            self._native.expire_for_close()

    def _forget(self) -> None:
        acquired.discard(self)
        if (acquisitions := self._acquisitions()) is not None:
            acquisitions.pop(self, None)
        if (losses := self._counted_in) is not None:
            self._counted_in = None
            losses.count = max(0, losses.count - 1)


class PrunedLosses:
    """Counts one caller's lost guards that a lock object has dropped. Releasing them must still fail, and not free another holder's lock."""

    def __init__(self) -> None:
        self.count = 0
        self.cause = "expired"


class Acquisitions(dict[GuardT, object]):
    """The guards that a lock object's `release` chooses from, oldest first, each with the thread, task or frame that acquired it."""

    #: By caller. Created on demand, because most lock objects never need it.
    _pruned: weakref.WeakKeyDictionary[object, PrunedLosses] | None = None

    def prune(self) -> None:
        """Of the swept guards with which a caller's acquisitions begin, keeps only the newest. Callers that have exited count as one."""
        newest: dict[object, GuardT] = {}
        holding: set[object] = set()
        for guard, caller in self.copy().items():
            key = None if has_exited(caller) else caller
            if guard._swept_cause is None:
                holding.add(key)
            elif key is None or key not in holding:
                if (older := newest.get(key)) is not None:
                    self._drop(older, key)
                newest[key] = guard

    def _drop(self, guard: GuardT, caller: object) -> None:
        if caller is None:
            self.pop(guard, None)
            return
        if self._pruned is None:
            self._pruned = weakref.WeakKeyDictionary()
        losses = self._pruned.setdefault(caller, PrunedLosses())

        # Count first, so that a concurrent release finds either the guard or the count.
        losses.count += 1
        if self.pop(guard, _GONE) is _GONE:
            losses.count -= 1
        else:
            losses.cause = guard._swept_cause or losses.cause
            guard._counted_in = losses

    def release_pruned(self, caller: object) -> None:
        """Raises `LockLost` if the caller has not released all of its pruned guards yet."""
        losses = self._pruned.get(caller) if self._pruned and not has_exited(caller) else None
        if losses is not None and losses.count > 0:
            losses.count -= 1
            raise LockLost(f"lock lost ({losses.cause})", cause=losses.cause)


def has_exited(caller: object) -> bool:
    """Also true for anything but a thread or a task."""
    done = getattr(caller, "done", None)
    return done is None or bool(done())


def keep(guard: KeptGuard, caller: object) -> None:
    global _sweep_size
    guard._acquired_by = weakref.ref(caller) if caller is not None else None
    guard._acquired_on = threading.current_thread()
    guard._acquired_at = time.monotonic()

    acquired.add(guard)
    if len(acquired) >= _sweep_size:
        _sweep()
        _sweep_size = max(SWEEP_SIZE_MIN, 2 * len(acquired))


def _sweep() -> None:
    locks: dict[int, Acquisitions[KeptGuard]] = {}
    for guard in acquired.copy():
        cause = _final_loss(guard)
        if cause is None:
            continue
        if cause == "max_hold":
            # An `extend` may have prolonged the lease, so dropping the guard must still not release the lock.
            weakref.finalize(guard, guard._native.abandon_if_overdue).atexit = False
        guard._swept_cause = cause
        acquired.discard(guard)
        if (acquisitions := guard._acquisitions()) is not None:
            locks[id(acquisitions)] = acquisitions

    for acquisitions in locks.values():
        acquisitions.prune()


def _final_loss(guard: KeptGuard) -> str | None:
    """The cause of the guard's loss, once there is nothing left to release."""
    # If the client is closed, checking a block's guard would forfeit its job's done mark.
    if guard._is_in_block() or guard._native.remaining() > 0:
        return None
    try:
        guard._native.check()
    except LockLost as loss:
        return None if loss.cause in ("max_hold", "closed") and _may_have_lease(guard) else loss.cause
    return None


def _may_have_lease(guard: KeptGuard) -> bool:
    """After its maximum hold time or a close, a lock is lost, but its lease runs for up to a TTL more. Until then, a release frees it."""
    now = time.monotonic()
    if guard._unrenewed_at is None:
        guard._unrenewed_at = now
    ttl = guard._ttl
    return now - guard._unrenewed_at < (ttl if isinstance(ttl, (int, float)) else ttl.total_seconds())
