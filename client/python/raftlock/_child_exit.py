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
    try:
        if sys.version_info < (3, 13):
            _join_threads()
    finally:
        for handler in exit_handlers:
            handler()


def _join_threads() -> None:
    """Older Pythons join a child's threads only after its finalizers, but those threads may still be working under a lock."""
    current = threading.current_thread()
    if any(thread is not current and not thread.daemon for thread in threading.enumerate()):
        # The child would call this next. Unlike `Thread.join`, it first stops an idle `ThreadPoolExecutor`.
        threading._shutdown()  # type: ignore[attr-defined]
