"""`background_release`, with both clients. A frozen server shows which calls wait for the cluster."""

from __future__ import annotations

import asyncio
import inspect
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any

import pytest
import raftlock
from conftest import LONG_TTL, Program
from raftlock import _releases
from raftlock_harness import WAIT_SECONDS, Cluster, Rig, until

#: How long a call must stay blocked to count as waiting, in seconds.
BLOCKED = 0.3


def call(method: Callable[..., Any], *args: object, **options: object) -> Any:
    """Calls a method of either client. Each coroutine gets its own event loop."""
    output = method(*args, **options)
    return asyncio.run(output) if inspect.iscoroutine(output) else output


@pytest.fixture(scope="module")
def single(shared_rig: Rig) -> Cluster:
    return shared_rig.cluster(size=1)


@pytest.fixture(params=["Client", "AsyncClient"])
def either(request: pytest.FixtureRequest, single: Cluster) -> Iterator[Any]:
    client = getattr(raftlock, request.param)(single.endpoints, connect_timeout=10 * WAIT_SECONDS, default_ttl=LONG_TTL)
    yield client
    call(client.close)


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(8) as threads:
        yield threads


def are_blocked(*calls: Future[Any]) -> bool:
    return not wait(calls, BLOCKED).done


def test_leaving_a_block_does_not_wait_but_close_does(either: Any, single: Cluster, threads: ThreadPoolExecutor, name: str) -> None:
    lock, frozen = either.lock(name, background_release=True), single.frozen()

    def block() -> Any:
        with lock as guard:
            frozen.__enter__()
        return guard

    async def async_block() -> Any:
        async with lock as guard:
            frozen.__enter__()
        return guard

    try:
        guard = threads.submit(call, block if isinstance(either, raftlock.Client) else async_block).result(WAIT_SECONDS)
        assert guard.state == "released"
        closed = threads.submit(call, either.close)
        assert are_blocked(closed)
    finally:
        frozen.__exit__(None, None, None)
    closed.result(WAIT_SECONDS)
    with raftlock.Client(single.endpoints, connect_timeout=WAIT_SECONDS) as other:
        until("the lock is free", lambda: not other.get(name).holders)


def test_acquisitions_are_not_sent_before_the_release_is_confirmed(
    either: Any, single: Cluster, threads: ThreadPoolExecutor, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = either.lock(f"{name}/first", name, background_release=True)
    guard, sent, ask = call(lock.acquire), [], type(lock)._ask

    def record(lock: Any, *arguments: object) -> Any:
        sent.append(lock._names)
        return ask(lock, *arguments)

    monkeypatch.setattr(type(lock), "_ask", record)
    with single.frozen():
        threads.submit(call, guard.release).result(WAIT_SECONDS)
        # Several waiters for one release, each with another session.
        readers = [threads.submit(call, either.lock(name, shared=True, ttl=LONG_TTL + n).acquire, blocking=False) for n in range(1, 5)]
        unrelated = threads.submit(call, either.lock(f"{name}/unrelated").acquire)
        until("the unrelated request is sent", lambda: bool(sent))
        assert are_blocked(*readers) and sent == [(f"{name}/unrelated",)]
    assert all(acquired.result(WAIT_SECONDS) for acquired in [*readers, unrelated])
    assert not either._releases.pending


def test_a_try_lock_never_meets_the_previous_holder(either: Any, name: str) -> None:
    for turn in range(100):
        lock = either.lock(name, wait=0, ttl=LONG_TTL + turn % 2, background_release=True)
        assert call(lock.acquire)
        call(lock.release)


def test_a_canceled_acquisition_leaves_the_release_pending(single: Cluster, name: str) -> None:
    async def main() -> None:
        async with raftlock.AsyncClient(single.endpoints, connect_timeout=WAIT_SECONDS, default_ttl=LONG_TTL) as client:
            guard = await client.lock(name, background_release=True)
            with single.frozen():
                await guard.release()
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(client.lock(name).acquire(), BLOCKED)
                [release] = client._releases.pending
                assert release.poll(None, 0) is None
            assert await client.lock(name).acquire(blocking=False)

    asyncio.run(main())


@pytest.mark.parametrize(("options", "cause"), [({"ttl": 2, "auto_renew": False}, "expired"), ({"max_hold": 1}, "max_hold")])
def test_a_known_loss_is_reported(
    either: Any, single: Cluster, threads: ThreadPoolExecutor, name: str, options: dict[str, Any], cause: str
) -> None:
    guard = call(either.lock(name, background_release=True, **options).acquire)
    until("the lock is lost", lambda: not guard.held)
    with single.frozen(), pytest.raises(raftlock.LockLost) as lost:
        threads.submit(call, guard.release).result(WAIT_SECONDS)
    assert lost.value.cause == cause
    assert call(either.lock(name).acquire, timeout=0 if cause == "max_hold" else WAIT_SECONDS)


def test_a_release_beyond_the_bound_waits(either: Any, single: Cluster, threads: ThreadPoolExecutor, name: str) -> None:
    locks = [either.lock(f"{name}/{n}", background_release=True) for n in range(_releases.PENDING_MAX + 1)]
    *guards, last = threads.map(lambda lock: call(lock.acquire), locks)
    with single.frozen():
        threads.submit(lambda: [call(guard.release) for guard in guards]).result(WAIT_SECONDS)
        released = threads.submit(call, last.release)
        assert are_blocked(released)
    released.result(WAIT_SECONDS)


def test_the_table_does_not_grow_with_the_number_of_names(either: Any, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_releases, "PENDING_MAX", 8)
    monkeypatch.setattr(_releases, "BUCKETS", 4)
    for n in range(100):
        call(call(either.lock(f"{name}/{n}", background_release=True).acquire).release)
    buckets = either._releases._buckets
    assert len(buckets) <= 4 and sum(map(len, buckets.values())) == len(either._releases.pending) <= 8


def test_a_done_mark_is_always_confirmed(either: Any, single: Cluster, threads: ThreadPoolExecutor, name: str) -> None:
    guard = call(either.lock(name, background_release=True).acquire)
    with single.frozen():
        finished = threads.submit(call, guard.finish, 60)
        assert are_blocked(finished)
    finished.result(WAIT_SECONDS)


def test_the_time_spent_on_a_release_counts_towards_the_wait() -> None:
    rest = raftlock._base.rest_of_wait
    assert [rest(wait, time.monotonic() - 10) for wait in (None, 0, 5, -1)] == [None, 0, 0, -1]


def test_the_option_must_be_a_bool(either: Any) -> None:
    with pytest.raises(TypeError, match="background_release"):
        either.lock("a", background_release="no")


@pytest.mark.needs("gevent")
def test_greenlets_wait_for_each_others_releases(single: Cluster, name: str) -> None:
    source = """
import gevent.monkey; gevent.monkey.patch_all()
import gevent
tokens = []
def take():
    for _ in range(5):
        with client.lock(name, background_release=True) as guard: tokens.append(guard.token)
gevent.joinall([gevent.spawn(take) for _ in range(20)], raise_error=True)
print(len(tokens), tokens == sorted(tokens))
"""
    program = Program(source, name, RAFTLOCK_ENDPOINTS=single.endpoints)
    assert program.line() == "100 True", program.end()
    program.end()


@pytest.mark.parametrize("is_collected", [False, True])
def test_exit_waits_for_a_release_but_a_forked_child_does_not(single: Cluster, name: str, is_collected: bool) -> None:
    source = f"""
guard = client.lock(name, background_release=True).acquire()
print('holds', flush=True)
sys.stdin.readline()
guard.release()
if not (child := os.fork()):
    [release] = client._releases.pending
    os._exit(release.poll(None, 0) is None)
if {is_collected}: del guard, client
print(os.waitpid(child, 0)[1], flush=True)
"""
    program = Program(source, name, RAFTLOCK_ENDPOINTS=single.endpoints)
    assert program.line() == "holds"
    with single.frozen():
        program.write("release\n")
        assert program.line() == "0"
        with pytest.raises(subprocess.TimeoutExpired):
            program.process.wait(BLOCKED)
    program.end()
    with raftlock.Client(single.endpoints, connect_timeout=WAIT_SECONDS) as other:
        until("the lock is free", lambda: not other.get(name).holders)
