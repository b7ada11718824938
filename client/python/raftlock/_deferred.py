"""Recognizes the results with which a function under a lock returns before its work is done."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import AsyncGenerator, Coroutine, Generator
from typing import TYPE_CHECKING, TypeGuard

if TYPE_CHECKING:
    import asyncio
    import concurrent.futures


def check_started(output: object) -> None:
    """Rejects the result of a function whose body has yet to run."""
    if isinstance(output, Coroutine):
        # Avoids Python's warning that it was never awaited.
        output.close()
        raise TypeError(f"{output!r} would run without the lock. Use AsyncClient for coroutines, and await them")
    # The last is the base class of what `@contextmanager` functions return.
    if isinstance(output, (Generator, AsyncGenerator, contextlib._GeneratorContextManagerBase)):
        raise TypeError(f"{output!r} would run without the lock. Use a `with` block inside the generator, or return a list")


def is_thread_future(output: object) -> TypeGuard[concurrent.futures.Future[object]]:
    return _is_future_of("concurrent.futures", output)


def is_asyncio_future(output: object) -> TypeGuard[asyncio.Future[object]]:
    return _is_future_of("asyncio", output)


def raise_if_failed(output: object) -> None:
    """A job whose future has failed or was canceled must not be marked done."""
    if is_thread_future(output) or is_asyncio_future(output):
        output.result()


def _is_future_of(module: str, output: object) -> bool:
    """Does not import the module, to keep `import raftlock` fast."""
    return isinstance(output, getattr(sys.modules.get(module), "Future", ()))
