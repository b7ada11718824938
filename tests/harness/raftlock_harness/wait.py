"""Waits for progress. They all have the same limit, and reaching it is a failure."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

T = TypeVar("T")

#: Enough for any single step on a slow, busy machine. It is not a promise about speed.
WAIT_SECONDS = 60

POLL_SECONDS = 0.05


def until(what: str, check: Callable[[], T | None], *, pause: Callable[[float], object] = time.sleep, limit: float = WAIT_SECONDS) -> T:
    """Returns the first true result of `check`. A higher `limit` is for a wait that spans many steps, such as a rollout."""
    deadline = time.monotonic() + limit
    while not (found := check()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {limit} s waiting until {what}")
        pause(POLL_SECONDS)
    return found


async def until_async(what: str, check: Callable[[], Awaitable[T | None]]) -> T:
    """Like `until`, for asyncio."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not (found := await check()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {WAIT_SECONDS} s waiting until {what}")
        await asyncio.sleep(POLL_SECONDS)
    return found
