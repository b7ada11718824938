"""Closes the clients in a child of `multiprocessing`, which exits without running the `atexit` handlers."""

from __future__ import annotations

import sys
import threading
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

#: The `atexit` handlers that children of `multiprocessing` need too.
exit_handlers: list[Callable[[], None]] = []


def register_exit_handlers() -> None:
    """Does nothing in a program that does not use `multiprocessing`."""
    if util := sys.modules.get("multiprocessing.util"):
        util.Finalize(None, _finalize, exitpriority=0)


def _finalize() -> None:
    if not _will_join_threads():
        _run_handlers()
        return

    # Joining the threads here could hang: the child has yet to stop its daemon processes, and to print its traceback.
    join_threads = threading._shutdown  # type: ignore[attr-defined]

    def join_threads_and_run_handlers() -> None:
        try:
            join_threads()
        finally:
            _run_handlers()

    threading._shutdown = join_threads_and_run_handlers  # type: ignore[attr-defined]


def _will_join_threads() -> bool:
    """Older Pythons join a child's threads only after its finalizers, but those threads may still be working under a lock."""
    if sys.version_info >= (3, 13) or threading._SHUTTING_DOWN:  # type: ignore[attr-defined]
        return False
    current = threading.current_thread()
    return any(thread is not current and not thread.daemon for thread in threading.enumerate())


def _run_handlers() -> None:
    for handler in exit_handlers:
        handler()
