"""`close` leaves a lock from `acquire` to its holder. Leaving the client's `with` block releases the caller's own."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import raftlock
from conftest import LONG_TTL, SHORT_TTL, Program
from raftlock_harness import WAIT_SECONDS, Cluster, until


@pytest.fixture
def holder(servers: Cluster) -> raftlock.Client:
    return raftlock.Client(connect_timeout=WAIT_SECONDS, default_ttl=LONG_TTL)


@pytest.mark.parametrize("close", ["close", "__exit__"])
def test_closing_waits_for_another_threads_release(client: raftlock.Client, holder: raftlock.Client, name: str, close: str) -> None:
    lock = holder.lock(name)
    guard = lock.acquire()
    with ThreadPoolExecutor(1) as other:
        closed = other.submit(getattr(holder, close))
        assert guard and guard.wait_until_lost(WAIT_SECONDS)
        assert client.holds(name, guard.token)
        with pytest.raises(raftlock.LockLost, match="closed"):
            guard.check()

        lock.release()
        assert not client.holds(name, guard.token)
        closed.result()


def test_closing_waits_for_another_tasks_release(client: raftlock.Client, name: str) -> None:
    async def main() -> None:
        holder = raftlock.AsyncClient(connect_timeout=WAIT_SECONDS, default_ttl=LONG_TTL)
        guard = await holder.lock(name)
        closed = asyncio.create_task(holder.__aexit__())
        await guard.lost()
        assert await asyncio.to_thread(client.holds, name, guard.token)
        assert not closed.done()

        await guard.release()
        await closed

    asyncio.run(main())
    assert not client.lock(name).locked()


def test_the_caller_can_release_its_own_lock_after_closing(client: raftlock.Client, holder: raftlock.Client, name: str) -> None:
    guard = holder.lock(name).acquire()
    holder.close()
    assert guard and not guard.held and client.holds(name, guard.token)
    guard.release()
    assert not client.holds(name, guard.token)


@pytest.mark.performance
@pytest.mark.parametrize("with_asyncio", [False, True])
def test_closing_does_not_wait_for_the_callers_own_lock(holder: raftlock.Client, name: str, with_asyncio: bool) -> None:
    async def main() -> None:
        locks = raftlock.AsyncClient()
        await locks.lock(name)
        await locks.close()

    began = time.monotonic()
    if with_asyncio:
        asyncio.run(main())
    else:
        holder.lock(name).acquire()
        holder.close()
    assert time.monotonic() - began < 1


@pytest.mark.performance
@pytest.mark.parametrize("with_asyncio", [False, True])
def test_closing_neither_awaits_nor_releases_the_lock_of_an_exited_acquirer(
    client: raftlock.Client, holder: raftlock.Client, name: str, with_asyncio: bool
) -> None:
    async def main() -> float:
        async with raftlock.AsyncClient(connect_timeout=WAIT_SECONDS, default_ttl=LONG_TTL) as locks:
            await asyncio.create_task(locks.lock(name).acquire())
            return time.monotonic()

    if with_asyncio:
        began = asyncio.run(main())
    else:
        with holder:
            with ThreadPoolExecutor(1) as other:
                other.submit(holder.lock(name).acquire).result()
            began = time.monotonic()
    assert time.monotonic() - began < 1
    assert client.lock(name).locked()


def test_an_unreleased_lock_expires_beside_a_job_with_the_same_ttl(client: raftlock.Client, holder: raftlock.Client, name: str) -> None:
    lock = holder.lock(f"{name}/plain", ttl=SHORT_TTL)
    lock.acquire()

    def work(_: object) -> None:
        holder.close()
        until("the lock expires", lambda: not client.lock(f"{name}/plain").locked())

    assert holder.once(name, work, keep=600, ttl=SHORT_TTL)
    with pytest.raises(raftlock.LockLost):
        lock.release()


def test_leaving_the_client_releases_the_threads_own_locks(client: raftlock.Client, holder: raftlock.Client, name: str) -> None:
    with holder:
        guard = holder.lock(name).acquire()
    assert not client.lock(name).locked()
    with pytest.raises(raftlock.LockLost, match="closed"):
        assert guard
        guard.release()


def test_leaving_the_client_releases_the_tasks_own_locks(client: raftlock.Client, name: str) -> None:
    async def main() -> None:
        async with raftlock.AsyncClient(connect_timeout=WAIT_SECONDS, default_ttl=LONG_TTL) as holder:
            await holder.lock(name)

    asyncio.run(main())
    assert not client.lock(name).locked()


def test_exit_releases_a_lock_that_outlived_the_close(client: raftlock.Client, name: str) -> None:
    assert Program("client.lock(name).acquire(); client.close()", name).end() == ""
    assert not client.lock(name).locked()


def test_exit_releases_no_lock_under_a_running_daemon_thread(client: raftlock.Client, name: str) -> None:
    source = """
raftlock._client.EXIT_LIMIT = 1
began = threading.Event()
def work():
    client.lock(name).acquire()
    began.set()
    threading.Event().wait()
threading.Thread(target=work, daemon=True).start()
began.wait()
"""
    assert Program(source, name).end() == ""
    assert client.lock(name).locked()
