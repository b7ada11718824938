"""Locks in programs with asyncio, on its own event loop and on uvloop's."""

from __future__ import annotations

import asyncio
import contextvars
import gc
import importlib
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, nullcontext
from typing import Any

import pytest
import raftlock
from conftest import LONG_TTL, SHORT_TTL, within
from raftlock_harness import WAIT_SECONDS, Cluster, Rig, until, until_async

Run = Callable[[Coroutine[Any, Any, None]], None]


@pytest.fixture(params=["asyncio", pytest.param("uvloop", marks=pytest.mark.needs("uvloop"))])
def run(request: pytest.FixtureRequest, servers: Cluster) -> Run:
    run: Run = importlib.import_module(request.param).run
    return run


@asynccontextmanager
async def connected(**settings: Any) -> AsyncIterator[raftlock.AsyncClient]:
    async with raftlock.AsyncClient(connect_timeout=WAIT_SECONDS, default_ttl=LONG_TTL, **settings) as client:
        yield client


def test_a_hundred_tasks_take_turns(run: Run, name: str) -> None:
    async def main() -> None:
        inside = 0

        async def turn() -> None:
            nonlocal inside
            async with client.lock(name):
                inside += 1
                assert inside == 1
                await asyncio.sleep(0)
                inside -= 1

        async with connected() as client:
            await asyncio.gather(*(turn() for _ in range(100)))

    run(main())


def test_a_cancelled_wait_leaves_the_queue(run: Run, name: str) -> None:
    async def main() -> None:
        async with connected() as client, client.lock(name):
            waiting = asyncio.create_task(client.lock(name).acquire())
            await until_async("the task waits", lambda: queue_length(client, name, 1))
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            await until_async("the queue is empty", lambda: queue_length(client, name, 0))

    run(main())


async def queue_length(client: raftlock.AsyncClient, name: str, wanted: int) -> bool:
    return (await client.get(name)).queue_length == wanted


@within(SHORT_TTL + 1)
def test_a_lease_that_cannot_be_renewed_cancels_its_block(run: Run, name: str, rig: Rig, limit: float) -> None:
    [server] = rig.cluster(size=1)

    async def main() -> None:
        async with raftlock.AsyncClient(server.address, connect_timeout=WAIT_SECONDS) as client:
            with ExitStack() as outage, pytest.raises(raftlock.LockLost, match="not renewed"):
                async with client.lock(name, ttl=SHORT_TTL) as guard:
                    began = time.monotonic()
                    outage.enter_context(server.process.frozen())
                    await guard.at_risk()
                    assert guard.state == "at_risk" and guard.held
                    await asyncio.sleep(WAIT_SECONDS)
            assert time.monotonic() - began < limit
            assert not guard.held
            task = asyncio.current_task()
            assert task is not None and task.cancelling() == 0

    run(main())


def test_a_cancellation_by_others_stays_one(run: Run, name: str) -> None:
    async def main() -> None:
        async with connected() as client:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(None) as timeout, client.lock(name):
                    timeout.reschedule(0)
                    await asyncio.sleep(WAIT_SECONDS)
            assert (await client.get(name)).holder is None

    run(main())


@pytest.mark.parametrize("stops_timeout", [True, False])
def test_a_stopped_timeout_does_not_fail_work_whose_release_is_slow(name: str, rig: Rig, stops_timeout: bool) -> None:
    """The README's recipe. Without its last line, the caller gets `TimeoutError` for work that has completed."""
    [server] = rig.cluster(size=1)

    async def main() -> None:
        loop = asyncio.get_running_loop()
        async with raftlock.AsyncClient(server.address, connect_timeout=WAIT_SECONDS) as client:
            with ExitStack() as outage, nullcontext() if stops_timeout else pytest.raises(TimeoutError):
                async with asyncio.timeout(WAIT_SECONDS) as timeout, client.lock(name, lock_delay=5):
                    # The deadline passes during the outage.
                    outage.enter_context(server.process.frozen())
                    timeout.reschedule(loop.time() + 0.1)
                    loop.call_later(0.2, outage.close)
                    if stops_timeout:
                        timeout.reschedule(None)

    asyncio.run(main())


def test_awaiting_a_lock_and_the_rest_of_its_life(run: Run, name: str) -> None:
    async def main() -> None:
        async with connected(owner="me") as client:
            assert not await client.lock(name).locked()
            guard = await client.lock(name)
            assert await client.lock(f"{name}/free", name).locked()
            await guard.extend(3 * LONG_TTL)
            assert guard.remaining > 2 * LONG_TTL
            await guard.annotate({"done": "half"})
            [lock] = await client.list(name)
            assert lock.token == guard.token and await client.holds(name, guard.token)
            lost = asyncio.create_task(guard.lost())
            await client.revoke(name, guard.token, "why not")
            assert await guard.revoked() == raftlock.Revocation("me", "why not")
            await guard.release()
            assert await lost == "it was released"
            assert await client.lock(name).acquire(blocking=False)

    run(main())


def test_a_lock_that_is_awaited_stays_held_without_a_variable(run: Run, name: str) -> None:
    async def main() -> None:
        async with connected() as client:
            await client.lock(name)
            gc.collect()
            assert (await client.get(name)).holder

    run(main())


def test_a_shared_lock_forgets_the_tasks_that_have_released_it(run: Run, name: str) -> None:
    async def main() -> None:
        async with connected() as client:
            lock = client.lock(name)

            async def request() -> None:
                guard = await lock
                await guard.release()

            for _ in range(20):
                await asyncio.create_task(request())
            assert len(lock._acquired) <= 1
            with pytest.raises(RuntimeError, match="not acquired"):
                await lock.release()

    run(main())


@pytest.mark.shared_lock_object
def test_what_would_wait_for_itself(run: Run, name: str) -> None:
    async def main() -> None:
        async with connected() as client:
            lock = client.lock(name)

            @lock
            async def again() -> None: ...

            async with lock:
                with pytest.raises(RuntimeError, match="not reentrant"):
                    await again()
            # Functions that are no coroutines run too.
            assert await client.once(f"{name}/once", lambda guard: guard.token, keep=60)

    run(main())


def test_once_lead_watch_and_a_decorated_coroutine(run: Run, name: str) -> None:
    async def main() -> None:
        async with connected() as client:
            ran: list[int] = []

            async def work(guard: raftlock.AsyncGuard) -> int:
                ran.append(guard.token)
                if len(ran) == 2:
                    await client.revoke(name, guard.token)
                    await asyncio.sleep(WAIT_SECONDS)
                    pytest.fail("the term was not canceled")
                return len(ran)

            assert await client.once(f"{name}/once", work, keep=60)
            assert not await client.once(f"{name}/once", work, keep=60)
            assert await client.lock(name, ttl=SHORT_TTL).lead(work) == 3

            @client.lock(name)
            async def token() -> int | None:
                async for lock in client.watch(name):
                    return lock.holder.token if lock.holder else None
                return None

            assert await token() not in (None, ran[-1])

    run(main())


def test_an_error_of_another_lock_does_not_begin_a_new_term(run: Run, name: str) -> None:
    async def main() -> None:
        async with connected() as client:

            async def work(guard: raftlock.AsyncGuard) -> None:
                other = await client.lock(f"{name}/other")
                await other.release()
                other.check()

            with pytest.raises(raftlock.LockLost, match="released"):
                await client.lock(name).lead(work)

    run(main())


@pytest.mark.shared_lock_object
def test_a_block_that_is_left_in_another_task(run: Run, name: str) -> None:
    """As pytest-asyncio and web frameworks do with generators."""

    async def main() -> None:
        async with connected() as client:

            async def rows() -> AsyncIterator[int]:
                async with client.lock(name):
                    yield 1
                    yield 2

            async for _ in rows():
                break
            await client.lock(name, wait=WAIT_SECONDS).acquire()

    run(main())


@pytest.mark.shared_lock_object
def test_each_stack_ends_its_own_guard(run: Run, name: str) -> None:
    """Tasks share a lock, and the stacks are closed in other tasks than those that have filled them, as web frameworks do."""

    async def main() -> None:
        async with connected() as client:
            slots = client.lock(name, permits=(1, 3))
            stacks = [AsyncExitStack() for _ in range(3)]
            guards = await asyncio.gather(*(stack.enter_async_context(slots) for stack in stacks))
            for left, stack in enumerate(stacks, 1):
                await asyncio.create_task(stack.aclose(), context=contextvars.Context())
                assert [guard.state for guard in guards] == ["released"] * left + ["held"] * (3 - left)

    run(main())


@pytest.mark.shared_lock_object
def test_each_block_ends_its_own_guard(run: Run, name: str) -> None:
    """One task enters all blocks, so only the lookup of `__aexit__` tells them apart."""

    async def main() -> None:
        async with connected() as client:
            slots = client.lock(name, permits=(1, 3))

            async def request() -> AsyncIterator[raftlock.AsyncGuard]:
                async with slots as guard:
                    yield guard

            requests = [request() for _ in range(3)]
            guards = [await anext(started) for started in requests]
            await anext(requests[1], None)
            assert [guard.state for guard in guards] == ["held", "released", "held"]
            await anext(requests[0], None)
            assert [guard.state for guard in guards] == ["released", "released", "held"]
            await anext(requests[2], None)

    run(main())


def test_an_acquire_in_a_task_of_its_own(run: Run, name: str) -> None:
    async def main() -> None:
        async with connected() as client:
            lock = client.lock(name)
            for _ in range(2):
                await asyncio.wait_for(asyncio.create_task(lock.acquire()), WAIT_SECONDS)
                await lock.release()

    run(main())


def test_a_lost_lock_cancels_its_block_also_when_all_other_tasks_were_cancelled(run: Run, name: str) -> None:
    async def main() -> None:
        async with connected() as client:
            with pytest.raises(raftlock.LockLost, match="revoked"):
                async with client.lock(name, ttl=SHORT_TTL) as guard:
                    for task in asyncio.all_tasks() - {asyncio.current_task()}:
                        task.cancel()
                    await client.revoke(name, guard.token)
                    await asyncio.sleep(WAIT_SECONDS)
                    pytest.fail("the block was not canceled")

    run(main())


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_closed_event_loop_keeps_no_locks(servers: Cluster, client: raftlock.Client, name: str) -> None:
    def run_and_leave() -> None:
        async def main() -> None:
            other = raftlock.AsyncClient(connect_timeout=WAIT_SECONDS, default_ttl=LONG_TTL)

            async def hold() -> None:
                async with other.lock(name):
                    held.set_result(None)
                    await asyncio.sleep(WAIT_SECONDS)

            held = asyncio.get_running_loop().create_future()
            task = asyncio.create_task(hold())
            await held
            assert not task.done()

        loop = asyncio.new_event_loop()
        loop.run_until_complete(main())
        loop.close()

    run_and_leave()

    def is_free() -> bool:
        gc.collect()
        return client.get(name).holder is None

    until("the lock is free", is_free)
