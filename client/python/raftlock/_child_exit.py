"""Closes the clients in a child of `multiprocessing`, which exits without running the `atexit` handlers."""

from __future__ import annotations

import contextlib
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
    """Before Python 3.13, a child runs its finalizers before it joins its threads, which may still be working under a lock."""
    others = _other_threads()
    if not others:
        _run_handlers()
    elif not any(isinstance(thread, _ExitThread) for thread in others):
        # Joining here would hang on an idle `ThreadPoolExecutor`, which Python stops only later.
        # If no thread can be started, the locks expire.
        with contextlib.suppress(RuntimeError):
            _ExitThread(name="raftlock-exit", daemon=False).start()


class _ExitThread(threading.Thread):
    """Runs the handlers once all other threads have ended. There must be only one, or they would join each other."""

    def run(self) -> None:
        while others := _other_threads():
            others[0].join()
        _run_handlers()


def _other_threads() -> list[threading.Thread]:
    """The threads that Python waits for before it exits."""
    current = threading.current_thread()
    return [thread for thread in threading.enumerate() if thread is not current and not thread.daemon and thread.is_alive()]


def _run_handlers() -> None:
    for handler in exit_handlers:
        handler()
