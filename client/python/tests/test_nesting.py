"""Acquiring a lock inside its own block fails immediately, but only if the call would wait forever."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import raftlock
from raftlock.testing import StubClient
from raftlock_harness import WAIT_SECONDS, until, until_async

pytestmark = pytest.mark.shared_lock_object


@pytest.mark.parametrize(("outer", "inner"), [({}, {}), ({"shared": True}, {}), ({}, {"shared": True})])
def test_a_helper_cannot_acquire_its_callers_lock(client: raftlock.Client, name: str, outer: Any, inner: Any) -> None:
    @client.lock(name, **inner)
    def helper() -> None: ...

    with client.lock(f"{name}/first", name, **outer) as guard:
        with pytest.raises(RuntimeError, match="not reentrant"):
            helper()
        with pytest.raises(RuntimeError, match="not reentrant"):
            client.lock(f"{name}/other", name, **inner).acquire()
        assert guard.held
    helper()


def test_a_job_cannot_acquire_its_own_lock(client: raftlock.Client, name: str) -> None:
    with pytest.raises(RuntimeError, match="not reentrant"):
        client.once(name, lambda _: client.lock(name).acquire(), keep=60)


@pytest.mark.parametrize("kind", ["block", "once", "every", "lead"])
def test_a_coroutine_cannot_acquire_its_callers_lock(client: raftlock.Client, name: str, kind: str) -> None:
    async def helper(_: object) -> None:
        with pytest.raises(RuntimeError, match="not reentrant"):
            await locks.lock(name)
        async with locks.lock(name):
            pass

    async def main() -> None:
        if kind == "block":
            async with locks.lock(name) as guard:
                await helper(guard)
        elif kind == "once":
            await locks.once(name, helper, keep=60)
        elif kind == "every":
            await locks.every(name, helper, period=60)
        else:
            await locks.lock(name).lead(helper)

    locks = raftlock.AsyncClient()
    with pytest.raises(RuntimeError, match="not reentrant"):
        asyncio.run(main())


@pytest.mark.parametrize("is_same_object", [False, True])
@pytest.mark.parametrize("kind", ["once", "every", "lead", "job in a leader"])
def test_work_cannot_acquire_the_lock_of_a_block_around_it(client: raftlock.Client, name: str, kind: str, is_same_object: bool) -> None:
    async def work(_: object) -> None:
        async with lock if is_same_object else locks.lock(name):
            pass

    async def main() -> None:
        async with asyncio.timeout(WAIT_SECONDS), lock:
            if kind == "once":
                await locks.once(f"{name}/job", work, keep=60)
            elif kind == "every":
                await locks.every(f"{name}/job", work, period=60)
            elif kind == "lead":
                await locks.lock(f"{name}/leader").lead(work)
            else:
                await locks.lock(f"{name}/leader").lead(lambda _: locks.once(f"{name}/job", work, keep=60))

    locks = raftlock.AsyncClient(connect_timeout=WAIT_SECONDS)
    lock = locks.lock(name)
    with pytest.raises(RuntimeError, match="not reentrant"):
        asyncio.run(main())


def test_a_call_with_a_wait_timeout_is_not_rejected(client: raftlock.Client, name: str) -> None:
    with client.lock(name):
        assert client.lock(name, wait=0.01).acquire() is None
        assert client.lock(name).acquire(timeout=0.01) is None
        assert client.lock(name).acquire(blocking=False) is None


@pytest.mark.parametrize("mode", [{"shared": True}, {"permits": (1, 2)}])
def test_shared_locks_and_permits_nest(client: raftlock.Client, name: str, mode: Any) -> None:
    with client.lock(name, **mode), client.lock(name, **mode):
        assert client.get(name).holder_count == 2


def test_a_block_may_reacquire_a_lock_that_it_has_released(client: raftlock.Client, name: str) -> None:
    with client.lock(name) as guard:
        guard.release()
        with client.lock(name), pytest.raises(RuntimeError, match="not reentrant"):
            client.lock(name).acquire()


def test_another_cluster_has_its_own_lock_names(client: raftlock.Client, name: str) -> None:
    with client.lock(name), StubClient() as other, other.lock(name):
        pass


@pytest.mark.parametrize("in_block", [False, True])
def test_a_thread_may_wait_for_a_lock_that_it_has_handed_to_another(client: raftlock.Client, name: str, in_block: bool) -> None:
    def hold() -> Iterator[None]:
        with client.lock(name):
            yield

    def release() -> None:
        until("the first thread waits", lambda: client.get(name).queue_length)
        if guard:
            guard.release()
        else:
            next(block, None)

    block = hold()
    guard = next(block) if in_block else client.lock(name).acquire()
    with ThreadPoolExecutor(1) as other:
        released = other.submit(release)
        with client.lock(name):
            released.result()


@pytest.mark.parametrize("is_same_object", [False, True])
@pytest.mark.parametrize("is_eager", [False, True] if sys.version_info >= (3, 12) else [False])
def test_a_task_may_wait_for_its_parents_lock(client: raftlock.Client, name: str, is_eager: bool, is_same_object: bool) -> None:
    async def child() -> None:
        async with lock if is_same_object else locks.lock(name):
            pass

    async def is_waiting(task: asyncio.Task[None]) -> bool:
        return task.done() or (await locks.get(name)).queue_length == 1

    async def main() -> None:
        if sys.version_info >= (3, 12) and is_eager:
            asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        async with lock:
            task = asyncio.create_task(child())
            await until_async("the task waits", lambda: is_waiting(task))
        await task

    locks = raftlock.AsyncClient(connect_timeout=WAIT_SECONDS)
    lock = locks.lock(name)
    asyncio.run(main())


def test_a_job_cannot_wait_for_a_lock_object_that_its_caller_has_acquired(client: raftlock.Client, name: str) -> None:
    async def job(_: raftlock.AsyncGuard) -> None:
        await lock.acquire()

    async def main() -> None:
        await lock.acquire()
        with pytest.raises(RuntimeError, match="not reentrant"):
            async with asyncio.timeout(WAIT_SECONDS):
                await locks.once(f"{name}:job", job, keep=1)
        await lock.release()

    locks = raftlock.AsyncClient(connect_timeout=WAIT_SECONDS)
    lock = locks.lock(name)
    asyncio.run(main())
