"""
`library_timeouts SCENARIO CALL` runs work that calls a network library, whose timeout cancels the current task.

Each call has a server of its own in this process, which stalls at the point that the call's name says.
"""

import asyncio
import socket
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from importlib.metadata import version

import aiohttp
import anyio
import httpx
import raftlock
import steps
from grpclib.client import Channel
from grpclib.const import Cardinality
from grpclib.encoding.base import CodecBase

HOST = "127.0.0.1"

#: In seconds, for a timeout that must expire and for one that must not.
SHORT = 0.3
LONG = 3600

#: Takes a timeout.
Call = Callable[[float], Awaitable[None]]


@asynccontextmanager
async def serve(response: bytes) -> AsyncIterator[int]:
    """Sends `response` to each request, and then stalls. Yields the port."""

    class Responder(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            assert isinstance(transport, asyncio.Transport)
            self.transport = transport

        def data_received(self, data: bytes) -> None:
            self.transport.write(response)

    server = await asyncio.get_running_loop().create_server(Responder, HOST, 0)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()


class RawCodec(CodecBase):
    __content_subtype__ = "raw"

    def encode(self, message: bytes, message_type: object) -> bytes:
        return message

    def decode(self, data: bytes, message_type: object) -> bytes:
        return data


async def grpclib_response(timeout: float) -> None:
    async with serve(b"") as port, Channel(HOST, port, codec=RawCodec()) as channel:
        with suppress(TimeoutError):
            async with channel.request("/Stock/Get", Cardinality.UNARY_UNARY, bytes, bytes, timeout=timeout) as stream:
                await stream.send_message(b"", end=True)
                await stream.recv_message()


async def get_with_aiohttp(response: bytes, timeout: float) -> None:
    async with serve(response) as port, aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=timeout)) as session:
        with suppress(TimeoutError):
            async with session.get(f"http://{HOST}:{port}") as reply:
                await reply.read()


async def aiohttp_headers(timeout: float) -> None:
    await get_with_aiohttp(b"", timeout)


async def aiohttp_body(timeout: float) -> None:
    await get_with_aiohttp(b"HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n", timeout)


async def get_with_httpx(port: int, timeout: float) -> None:
    async with httpx.AsyncClient(timeout=timeout, trust_env=False, verify=False) as client:
        # The older anyio turns a real cancellation into a `ConnectError`.
        with suppress(httpx.TimeoutException, httpx.ConnectError):
            await client.get(f"http://{HOST}:{port}")


async def httpx_connect(timeout: float) -> None:
    # Once the backlog is full, Linux ignores further connections.
    with socket.create_server((HOST, 0), backlog=0) as listener, socket.create_connection(listener.getsockname()):
        await get_with_httpx(listener.getsockname()[1], timeout)


async def httpx_headers(timeout: float) -> None:
    async with serve(b"") as port:
        await get_with_httpx(port, timeout)


async def httpx_success(_: float) -> None:
    """anyio also cancels the task whenever a connection succeeds."""
    async with serve(b"HTTP/1.1 204 No Content\r\n\r\n") as port:
        await get_with_httpx(port, LONG)


async def unknown_library(timeout: float) -> None:
    timer = asyncio.get_running_loop().call_later(timeout, current_task().cancel)
    with suppress(asyncio.CancelledError):
        await asyncio.Event().wait()
    timer.cancel()


async def unknown_library_in_task(timeout: float) -> None:
    await asyncio.create_task(unknown_library(timeout))


def current_task() -> asyncio.Task[object]:
    task = asyncio.current_task()
    assert task is not None
    return task


async def once(locks: raftlock.AsyncClient, call: Call) -> None:
    async def work(_: object) -> None:
        await call(SHORT)
        steps.record("completes")

    with suppress(asyncio.CancelledError):
        await locks.once("job", work, keep=LONG)
        steps.record("returns")


async def lead(locks: raftlock.AsyncClient, call: Call) -> None:
    """The first term ends with a revocation."""
    tokens: list[int] = []

    async def work(guard: raftlock.AsyncGuard) -> None:
        tokens.append(guard.token)
        await call(SHORT)
        steps.record("leads")
        if len(tokens) == 1:
            await steps.run_async("term")

    with suppress(asyncio.CancelledError):
        await locks.lock("leader").lead(work)
        steps.record("returns")


async def swallow(locks: raftlock.AsyncClient, name: str, work: Callable[[Callable[[], None]], Awaitable[None]]) -> None:
    """Runs a job that swallows a real cancellation. `work` must schedule the function that it gets, which cancels the job."""
    canceled = asyncio.Event()

    def cancel() -> None:
        job.cancel()
        canceled.set()

    async def stubborn_work(_: object) -> None:
        with suppress(asyncio.CancelledError):
            await work(cancel)
            await canceled.wait()

    job = asyncio.create_task(locks.once(name, stubborn_work, keep=LONG))
    with suppress(asyncio.CancelledError):
        await job

    is_marked = any(holder.done for holder in (await locks.get(name)).holders)
    steps.record("stops" if job.cancelled() and not is_marked else f"completes {name}")


async def time_out_and_cancel(call: Call, cancel: Callable[[], None]) -> None:
    """The task receives one `CancelledError` for both."""
    loop = asyncio.get_running_loop()

    def block_until_both_are_due() -> None:
        time.sleep(SHORT)
        loop.call_later(0, cancel)

    loop.call_later(SHORT / 2, block_until_both_are_due)
    await call(SHORT)


async def cancel_around_timeout(locks: raftlock.AsyncClient, call: Call) -> None:
    loop = asyncio.get_running_loop()

    async def before_the_call(cancel: Callable[[], None]) -> None:
        loop.call_soon(cancel)
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await call(SHORT)

    async def after_the_timeout(cancel: Callable[[], None]) -> None:
        await call(SHORT)
        loop.call_soon(cancel)

    async def before_the_timeout(cancel: Callable[[], None]) -> None:
        loop.call_later(SHORT, cancel)
        await call(LONG)

    async def with_the_timeout(cancel: Callable[[], None]) -> None:
        await time_out_and_cancel(call, cancel)

    for work in before_the_call, after_the_timeout, before_the_timeout, with_the_timeout:
        await swallow(locks, work.__name__, work)


async def cancel_nested_job(locks: raftlock.AsyncClient, call: Call) -> None:
    async def work(cancel: Callable[[], None]) -> None:
        await locks.once("inner", lambda _: time_out_and_cancel(call, cancel), keep=LONG)

    await swallow(locks, "outer", work)


async def cancel_callers_scope(locks: raftlock.AsyncClient, call: Call) -> None:
    async def stubborn_work(_: object) -> None:
        asyncio.get_running_loop().call_later(SHORT, scope.cancel)
        with suppress(asyncio.CancelledError):
            await call(LONG)

    with anyio.CancelScope() as scope:
        await locks.once("job", stubborn_work, keep=LONG)
    await locks.once("job", lambda _: steps.record("runs again"), keep=LONG)


async def cancel_everywhere(locks: raftlock.AsyncClient, call: Call) -> None:
    """Cancels one job in each iteration of the event loop, from the start of its call until the call ends first."""
    loop = asyncio.get_running_loop()
    delay = 0
    remaining = 0
    has_ended_first = False

    def count_down(cancel: Callable[[], None]) -> None:
        nonlocal remaining
        if remaining == 0:
            cancel()
        else:
            remaining -= 1
            loop.call_soon(count_down, cancel)

    async def work(cancel: Callable[[], None]) -> None:
        nonlocal remaining, has_ended_first
        remaining = delay
        loop.call_soon(count_down, cancel)
        await call(LONG)
        has_ended_first = remaining > 0

    while not has_ended_first:
        await swallow(locks, f"after {delay} iterations", work)
        delay += 1


async def main(scenario: str, call: str) -> None:
    print("aiohttp", version("aiohttp"), "anyio", version("anyio"))
    async with raftlock.AsyncClient(connect_timeout=60) as locks:
        await globals()[scenario](locks, globals()[call])


asyncio.run(main(*sys.argv[1:]))
