"""The client forgets the locks that `acquire` left to expire. Releasing such a lock still fails, and frees no other holder's."""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor

import pytest
import raftlock
from conftest import LONG_TTL, Program
from raftlock.testing import AsyncStubClient, StubClient
from raftlock_harness import WAIT_SECONDS, until

#: After a sweep, a lock object has only its newest lost guard, and perhaps that of a thread whose locals are not freed yet.
KEPT_MAX = 2


def sweep() -> None:
    """Loses locks until the first of them is forgotten, which shows that the client has looked at all older guards."""
    with StubClient() as stub:
        first = weakref.ref(acquire_and_lose(stub, stub.lock("sweep")))
        for _ in range(10_000):
            acquire_and_lose(stub, stub.lock("sweep"))
            if first() is None:
                return
    pytest.fail("the client still keeps a lost guard after 10,000 further locks")


def acquire(lock: raftlock.Lock) -> raftlock.Guard:
    guard = lock.acquire(blocking=False)
    assert guard is not None
    return guard


def acquire_and_lose(stub: StubClient, lock: raftlock.Lock) -> raftlock.Guard:
    guard = acquire(lock)
    stub.lose(guard.name)
    return guard


def count_alive(references: Iterable[Callable[[], object]]) -> int:
    return sum(reference() is not None for reference in references)


def test_a_thousand_expired_locks_are_not_kept(client: raftlock.Client, name: str) -> None:
    """The bound is twice the number of locks that are held at a time. It is per process, so this test has its own."""
    source = """
import logging, weakref
# Each expiry is logged as a warning.
logging.getLogger('raftlock').setLevel(logging.ERROR)
guards = weakref.WeakSet()
for wave in range(5):
    for number in range(200):
        guard = client.lock(f'{name}/{wave}/{number}', ttl=1, auto_renew=False).acquire(blocking=False)
        guards.add(guard)
    guard.wait_until_lost()
print(len(guards))
"""
    program = Program(source, name)
    kept = program.line()
    assert program.end() == ""
    assert int(kept) <= 400


@pytest.mark.parametrize("in_new_threads", [False, True])
def test_a_reused_lock_object_keeps_few_lost_guards(in_new_threads: bool) -> None:
    guards: list[weakref.ref[raftlock.Guard]] = []
    with StubClient() as stub:
        lock = stub.lock("cooldown")

        def request() -> None:
            guards.append(weakref.ref(acquire_and_lose(stub, lock)))

        for _ in range(1000):
            if in_new_threads:
                thread = threading.Thread(target=request)
                thread.start()
                thread.join()
            else:
                request()

        sweep()
        assert len(guards) == 1000
        assert count_alive(guards) <= KEPT_MAX
        with pytest.raises(raftlock.LockLost):
            lock.release()


def test_a_lock_object_keeps_few_lost_guards_of_finished_tasks() -> None:
    async def main() -> None:
        async with AsyncStubClient() as stub:
            lock = stub.lock("cooldown")
            guards = []
            for _ in range(1000):
                guards.append(weakref.ref(await asyncio.ensure_future(lock)))
                stub.lose("cooldown")

            sweep()
            assert count_alive(guards) <= KEPT_MAX
            with pytest.raises(raftlock.LockLost):
                await lock.release()

    asyncio.run(main())


def test_a_lost_lock_does_not_keep_its_client() -> None:
    stub = StubClient()
    acquire_and_lose(stub, stub.lock("cooldown"))
    reference = weakref.ref(stub)
    del stub

    sweep()
    assert reference() is None


def test_each_release_of_a_lost_permit_fails_and_leaves_other_holders_alone() -> None:
    with StubClient() as stub, ThreadPoolExecutor(1) as other_thread:
        slots = stub.lock("slots", permits=(1, 4))
        for _ in range(3):
            acquire_and_lose(stub, slots)
        other = other_thread.submit(acquire, slots).result()

        sweep()
        for _ in range(3):
            with pytest.raises(raftlock.LockLost):
                slots.release()
        assert other.held

        # With no acquisition of its own left, a thread releases for another.
        slots.release()
        assert other.state == "released"


def test_nested_acquisitions_are_still_released_in_reverse_order(client: raftlock.Client, name: str) -> None:
    lock = client.lock(name, shared=True, auto_renew=False)
    outer = acquire(lock)
    inner = [acquire(lock) for _ in range(2)]
    for guard in inner:
        guard.extend(1)
    assert all(guard.wait_until_lost(WAIT_SECONDS) for guard in inner)

    sweep()
    for _ in inner:
        with pytest.raises(raftlock.LockLost):
            lock.release()
    assert outer.held


@pytest.mark.parametrize("released", [0, 1])
def test_releasing_a_lost_guard_directly_counts_as_one_release(released: int) -> None:
    with StubClient() as stub, ThreadPoolExecutor(1) as other_thread:
        slots = stub.lock("slots", permits=(1, 4))
        lost = [acquire_and_lose(stub, slots) for _ in range(2)]
        other = other_thread.submit(acquire, slots).result()

        sweep()
        with pytest.raises(raftlock.LockLost):
            lost[released].release()
        with pytest.raises(raftlock.LockLost):
            slots.release()
        assert other.held
        slots.release()
        assert other.state == "released"


def test_closing_still_frees_a_lock_past_its_maximum_hold_time(client: raftlock.Client, name: str) -> None:
    with raftlock.Client(connect_timeout=WAIT_SECONDS) as holder:
        assert acquire(holder.lock(name, ttl=LONG_TTL, max_hold=0.1)).wait_until_lost(WAIT_SECONDS)
        sweep()
        assert client.lock(name).locked()
    assert not client.lock(name).locked()


def test_forgetting_an_extended_lock_past_its_maximum_hold_time_does_not_release_it(client: raftlock.Client, name: str) -> None:
    guard = acquire(client.lock(name, ttl=2, max_hold=2))
    guard.extend(LONG_TTL)
    reference = weakref.ref(guard)
    del guard

    def is_forgotten() -> bool:
        sweep()
        return reference() is None

    until("the guard is forgotten", is_forgotten)
    assert client.lock(name).acquire(timeout=1) is None


@pytest.mark.shared_lock_object
def test_a_sweep_does_not_count_as_a_block_noticing_the_close(client: raftlock.Client, name: str) -> None:
    slots = client.lock(name, permits=(1, 2))
    plain = acquire(slots)

    def enter() -> None:
        slots.__enter__()

    enter()
    client.close()
    assert plain.wait_until_lost(WAIT_SECONDS)

    sweep()
    slots.__exit__(None, None, None)
