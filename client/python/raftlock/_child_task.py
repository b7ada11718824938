"""
Runs the work of `once`, `every` and `lead` in its own task.

The caller's `Task.cancelling` then counts only real cancellations. Before Python 3.13, a failed `TaskGroup` also increases the count of
its task, and never resets it.
"""

from __future__ import annotations

import asyncio
import sys
from typing import TYPE_CHECKING, TypeVar

from ._nesting import inherit_stacks, stacks_of

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

T = TypeVar("T")


def current_task() -> asyncio.Task[object]:
    task = asyncio.current_task()
    assert task is not None, "a coroutine runs in a task"
    return task


async def run_in_child_task(work: Callable[[], Awaitable[T]]) -> T:
    """Canceling the caller cancels the child, and waits for it. The child is inside the caller's blocks."""
    stacks = stacks_of(current_task(), sys._getframe())
    failure: BaseException | None = None

    async def run() -> T:
        nonlocal failure
        inherit_stacks(current_task(), stacks)
        try:
            return await work()
        except (Exception, KeyboardInterrupt, SystemExit) as error:  # noqa: BLE001
            # The caller raises it. Raised from a task, the last two would stop the event loop before the lock is released.
            failure = error
            raise asyncio.CancelledError from None

    try:
        return await asyncio.create_task(run(), name=current_task().get_name())
    except asyncio.CancelledError:
        # The failure also wins over a cancellation that arrives just after it.
        if failure is None:
            raise
    raise failure


async def is_cancellation_pending() -> bool:
    """Whether the current task was canceled after its last `await`, as by a signal handler. Consumes that cancellation."""
    try:
        await asyncio.sleep(0)
    except asyncio.CancelledError:
        return True
    return False
