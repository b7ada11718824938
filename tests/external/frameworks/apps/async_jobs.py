"""The three ways to pass work to an `AsyncClient`."""

from collections.abc import Awaitable, Callable
from typing import Literal

import raftlock

Method = Literal["once", "every", "lead"]


async def run_job(locks: raftlock.AsyncClient, method: Method, name: str, work: Callable[[raftlock.AsyncGuard], Awaitable[None]]) -> None:
    match method:
        case "once":
            await locks.once(name, work, keep=3600)
        case "every":
            await locks.every(name, work, period=3600)
        case "lead":
            await locks.lock(name).lead(work)
