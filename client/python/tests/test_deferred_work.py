"""A function under a lock that returns before its work is done: with a generator, a coroutine or a future."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest
import raftlock
from conftest import LONG_TTL
from raftlock.testing import AsyncStubClient, StubClient
from raftlock_harness import WAIT_SECONDS, until


def rows() -> Iterator[int]:
    yield 1


async def streamed_rows() -> AsyncIterator[int]:
    yield 1


async def coroutine() -> None: ...


def once(kind: str, name: str, work: Callable[[], object]) -> bool:
    """Runs a job with `Client` or `AsyncClient`."""

    async def async_work(_: object) -> object:
        return work()

    if kind == "Client":
        return raftlock.Client(connect_timeout=WAIT_SECONDS).once(name, lambda _: work(), keep=600)
    return asyncio.run(raftlock.AsyncClient(connect_timeout=WAIT_SECONDS).once(name, async_work, keep=600))


class AwaitedFuture(Future[None]):
    """Shows when the client starts to wait for it."""

    def __init__(self) -> None:
        super().__init__()
        self.is_awaited = threading.Event()

    def add_done_callback(self, callback: Callable[[Future[None]], object]) -> None:
        super().add_done_callback(callback)
        self.is_awaited.set()


@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
@pytest.mark.parametrize(
    "work", [rows, streamed_rows, coroutine, contextlib.contextmanager(rows), contextlib.asynccontextmanager(streamed_rows)]
)
def test_work_that_has_not_started_is_rejected(client: raftlock.Client, name: str, kind: str, work: Callable[[], object]) -> None:
    with pytest.raises(TypeError, match="without the lock"):
        once(kind, name, work)
    assert not client.get(name).holders


def test_a_decorated_async_generator_is_rejected() -> None:
    decorate: Any = AsyncStubClient().lock("k")
    with pytest.raises(TypeError, match="without the lock"):
        asyncio.run(decorate(streamed_rows)())


def test_a_socket_is_not_mistaken_for_a_generator() -> None:
    with StubClient() as stub, stub.lock("k")(socket.socket)() as returned:
        assert returned.fileno() != -1


@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
@pytest.mark.parametrize("fails", [False, True])
def test_a_job_ends_with_its_future(client: raftlock.Client, name: str, kind: str, fails: bool) -> None:
    future = AwaitedFuture()
    with ThreadPoolExecutor(1) as thread:
        job = thread.submit(once, kind, name, lambda: future)
        assert future.is_awaited.wait(WAIT_SECONDS)
        holder = client.get(name).holder
        if fails:
            future.set_exception(KeyError())
        else:
            future.set_result(None)

    assert holder is not None
    assert isinstance(job.exception(), KeyError) == fails
    assert [mark.done for mark in client.get(name).holders] == ([] if fails else [True])


def test_a_decorated_coroutine_holds_its_lock_until_its_task_has_ended() -> None:
    stub = AsyncStubClient()

    async def fail() -> None:
        await asyncio.sleep(0)
        raise KeyError(stub.is_held("k"))

    @stub.lock("k")
    async def spawn() -> asyncio.Task[None]:
        return asyncio.create_task(fail())

    assert repr(asyncio.run(spawn()).exception()) == "KeyError(True)"


def test_the_blocking_client_rejects_a_task() -> None:
    async def main() -> None:
        with pytest.raises(TypeError, match="AsyncClient"):
            StubClient().once("k", lambda _: asyncio.create_task(coroutine()), keep=60)

    asyncio.run(main())


@pytest.mark.parametrize("cause", ["expired", "closed"])
def test_the_wait_for_a_future_ends_at_a_loss_or_a_close(cause: str) -> None:
    future = AwaitedFuture()
    future.set_running_or_notify_cancel()
    with StubClient() as stub, ThreadPoolExecutor(1) as thread:
        call = thread.submit(stub.lock("k")(lambda: future))
        assert future.is_awaited.wait(WAIT_SECONDS)
        if cause == "closed":
            stub.close()
        else:
            stub.lose("k")

        with pytest.raises(raftlock.LockLost) as lost:
            call.result(WAIT_SECONDS)
    assert lost.value.cause == cause


def assert_held_until_done(client: raftlock.Client, name: str, future: Future[None]) -> None:
    assert client.lock(name).acquire(timeout=0.2) is None
    future.set_result(None)
    until("the lock is released", lambda: not client.get(name).holders)


def test_a_running_future_keeps_its_lock_after_a_close(client: raftlock.Client, name: str) -> None:
    holder = raftlock.Client(connect_timeout=WAIT_SECONDS, default_ttl=LONG_TTL)
    future = AwaitedFuture()
    future.set_running_or_notify_cancel()
    with ThreadPoolExecutor(2) as threads:
        job = threads.submit(holder.once, name, lambda _: future, keep=600)
        assert future.is_awaited.wait(WAIT_SECONDS)
        threads.submit(holder.close)

        assert isinstance(job.exception(WAIT_SECONDS), raftlock.LockLost)
        assert_held_until_done(client, name, future)


@pytest.mark.parametrize("kind", ["decorator", "once"])
@pytest.mark.parametrize("stop", ["cancel", "close"])
@pytest.mark.parametrize("is_running", [False, True])
def test_a_canceled_call_keeps_its_lock_only_for_a_running_future(
    client: raftlock.Client, name: str, kind: str, stop: str, is_running: bool
) -> None:
    holder = raftlock.AsyncClient(connect_timeout=WAIT_SECONDS, default_ttl=LONG_TTL)
    future = AwaitedFuture()
    if is_running:
        future.set_running_or_notify_cancel()

    async def work(*_: object) -> Future[None]:
        return future

    async def main() -> None:
        call = asyncio.create_task(holder.once(name, work, keep=600) if kind == "once" else holder.lock(name)(work)())
        assert await asyncio.to_thread(future.is_awaited.wait, WAIT_SECONDS)
        if stop == "cancel":
            call.cancel()
        else:
            closing.append(asyncio.create_task(holder.close()))
        with pytest.raises(asyncio.CancelledError if stop == "cancel" else raftlock.LockLost):
            await call

    closing: list[asyncio.Task[None]] = []
    asyncio.run(main())
    if is_running:
        assert_held_until_done(client, name, future)
    else:
        assert future.cancelled()
        until("the lock is released", lambda: not client.get(name).holders)


def test_a_loss_cancels_a_returned_task() -> None:
    stub = AsyncStubClient()

    async def lose() -> None:
        stub.lose("k")
        await asyncio.Event().wait()

    @stub.lock("k")
    async def spawn() -> asyncio.Task[None]:
        return asyncio.create_task(lose())

    with pytest.raises(raftlock.LockLost):
        asyncio.run(spawn())
