"""
The Python client for RaftLock: distributed locks with automatic lease renewal, failover and loss detection.

    client = raftlock.Client("n1:50051,n2:50051,n3:50051")
    with client.lock("document:42", wait=5) as guard:
        save(token=guard.token)

For asyncio, use `AsyncClient`. A paused process cannot notice that its lease has expired, so send the fencing token, `guard.token`, with
every write, and have the protected resource reject tokens lower than the highest it has seen.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ._client import Client, Guard, Lock
from ._protocols import AsyncLocker, Locker
from ._raftlock import __version__
from ._types import (
    AlreadyDone,
    ClientClosed,
    Holder,
    InvalidArgument,
    LimitReached,
    LockEvent,
    LockInfo,
    LockLost,
    LockSummary,
    MayRunAgain,
    NotAcquired,
    PermissionDenied,
    RaftLockError,
    Revocation,
    Unavailable,
    Waiter,
)

if TYPE_CHECKING:
    from ._aio import AsyncClient, AsyncGuard, AsyncLock

__all__ = [
    "AlreadyDone",
    "AsyncClient",
    "AsyncGuard",
    "AsyncLock",
    "AsyncLocker",
    "Client",
    "ClientClosed",
    "Guard",
    "Holder",
    "InvalidArgument",
    "LimitReached",
    "Lock",
    "LockEvent",
    "LockInfo",
    "LockLost",
    "LockSummary",
    "Locker",
    "MayRunAgain",
    "NotAcquired",
    "PermissionDenied",
    "RaftLockError",
    "Revocation",
    "Unavailable",
    "Waiter",
    "__version__",
]


if not TYPE_CHECKING:  # Type checkers would accept every name.

    def __getattr__(name: str) -> object:
        """Imports asyncio only for those who use it."""
        if name in ("AsyncClient", "AsyncGuard", "AsyncLock"):
            from . import _aio

            return getattr(_aio, name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
