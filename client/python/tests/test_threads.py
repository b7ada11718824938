"""Locks in programs with threads."""

from __future__ import annotations

import ctypes
import gc
import pickle
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta
from typing import Any

import pytest
import raftlock
from conftest import LONG_TTL, SHORT_TTL, Program, within
from raftlock_harness import WAIT_SECONDS, until


def hold_the_gil(seconds: int) -> None:
    """Sleeps, and lets no other thread run Python code. Unlike `time.sleep`, which gives the GIL away."""
    ctypes.PyDLL(None).sleep(seconds)


def test_a_lock_that_is_free_after_its_block(client: raftlock.Client, name: str) -> None:
    with client.lock(name, wait=WAIT_SECONDS, metadata={"addr": "here"}) as guard:
        assert guard.held and guard.state == "held" and guard.names == [name]
        holder = client.get(name).holder
        assert holder is not None and holder.token == guard.token and holder.metadata == {"addr": "here"}
        assert client.holds(name, guard.token)
        assert [lock.name for lock in client.list(name)] == [name]
    assert not guard.held and guard.state == "released" and client.get(name).holder is None


def test_who_does_not_get_a_lock_learns_who_has_it(client: raftlock.Client, name: str) -> None:
    with client.lock(name) as guard:
        with pytest.raises(TimeoutError, match="held by") as caught, client.lock(name, wait=0):
            pytest.fail("the lock is held twice")
        assert isinstance(caught.value, raftlock.NotAcquired) and caught.value.token == guard.token
        assert client.lock(name).acquire(blocking=False) is None
        assert client.lock(name).acquire(timeout=0.1) is None


@pytest.mark.shared_lock_object
def test_acquire_and_release_as_a_threading_lock(client: raftlock.Client, name: str) -> None:
    lock = client.lock(f"{name}/free", name)
    assert not lock.locked()
    assert lock.acquire(blocking=False)
    assert lock.locked() and client.lock(name).locked() and not client.lock(f"{name}/other").locked()
    assert lock.acquire(blocking=False) is None
    with pytest.raises(RuntimeError, match="not reentrant"):
        lock.acquire()
    lock.release()
    with pytest.raises(RuntimeError, match="not acquired"):
        lock.release()
    guard = lock.acquire()
    assert guard
    guard.release()
    assert lock.acquire()


def test_permits_are_given_back_one_by_one(client: raftlock.Client, name: str) -> None:
    slots = client.lock(name, permits=(1, 4))

    def held() -> int:
        return client.get(name).holder_count

    assert slots.acquire(blocking=False) and slots.acquire(blocking=False) and slots.acquire()
    slots.release()
    # As with `threading.Semaphore`, other threads may do it too.
    with ThreadPoolExecutor(1) as other:
        assert held() == 2 and other.submit(slots.acquire).result() and held() == 3
        other.submit(slots.release).result()
        other.submit(slots.release).result()
    assert held() == 1
    slots.release()
    assert held() == 0
    with pytest.raises(RuntimeError, match="not acquired"):
        slots.release()


def test_a_release_for_others_needs_a_clear_case(client: raftlock.Client, name: str) -> None:
    """Threads share a lock that one of them has lost. Who has acquired nothing cannot say whose hold ends."""
    lock = client.lock(name, ttl=SHORT_TTL)
    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as two:
        lost = one.submit(lock.acquire).result()
        assert lost
        client.revoke(name, lost.token)
        guard = two.submit(lock.acquire).result()
        assert guard and not lost.held
        with pytest.raises(RuntimeError, match="acquired several times, but not by the caller"):
            lock.release()
        assert guard.wait_until_lost(WAIT_SECONDS) and guard.state == "lost"
        assert client.lock(name, wait=WAIT_SECONDS).acquire()


def test_what_is_acquired_stays_held_without_a_reference(client: raftlock.Client, name: str) -> None:
    if client.lock(name).acquire(blocking=False):
        gc.collect()
        assert client.get(name).holder


@pytest.mark.shared_lock_object
def test_a_block_may_end_in_another_thread(client: raftlock.Client, name: str) -> None:
    """As FastAPI does with dependencies that yield."""
    lock = client.lock(name)
    for _ in range(2):
        entering = threading.Thread(target=lock.__enter__)
        entering.start()
        entering.join()
        lock.__exit__(None, None, None)
        assert client.get(name).holder is None


@pytest.mark.shared_lock_object
def test_each_block_ends_its_own_guard(client: raftlock.Client, name: str) -> None:
    """Also if the blocks share a lock, and other threads leave them than have entered them."""
    slots = client.lock(name, permits=(1, 2))

    def request() -> Iterator[raftlock.Guard]:
        with slots as guard:
            yield guard

    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as two:
        first, second = request(), request()
        guards = one.submit(next, first).result(), two.submit(next, second).result()
        one.submit(next, second, None).result()
        assert guards[0].held and not guards[1].held
        two.submit(next, first, None).result()
    assert not guards[0].held


@pytest.mark.shared_lock_object
def test_a_stack_of_blocks(client: raftlock.Client, name: str) -> None:
    lock = client.lock(name)
    for _ in range(2):
        with ExitStack() as stack:
            guard = stack.enter_context(lock)
            stack.enter_context(client.lock(f"{name}/2"))
            assert guard.held
    assert client.get(name).holder is None and client.get(f"{name}/2").holder is None


@pytest.mark.shared_lock_object
def test_each_stack_ends_its_own_guard(client: raftlock.Client, name: str) -> None:
    """Threads share a lock, and the stacks are closed in other threads and functions than those that have filled them."""
    slots = client.lock(name, permits=(1, 3))
    stacks = ExitStack(), ExitStack(), ExitStack()
    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as two:
        first = one.submit(stacks[0].enter_context, slots).result()
        second = two.submit(stacks[1].enter_context, slots).result()
        third = one.submit(stacks[2].enter_context, slots).result()
        two.submit(stacks[0].close).result()
        assert [guard.state for guard in (first, second, third)] == ["released", "held", "held"]
        one.submit(stacks[1].pop_all().close).result()
        assert [guard.state for guard in (first, second, third)] == ["released", "released", "held"]
    stacks[2].close()
    assert client.get(name).holder_count == 0


@pytest.mark.shared_lock_object
def test_a_stack_does_not_end_the_permit_of_the_thread_that_closes_it(client: raftlock.Client, name: str) -> None:
    slots = client.lock(name, permits=(1, 2))
    with ExitStack() as finished, ExitStack() as working, ThreadPoolExecutor(1) as other:
        done = finished.enter_context(slots)
        in_use = other.submit(working.enter_context, slots).result()
        other.submit(finished.close).result()
        assert (done.state, in_use.state) == ("released", "held")


@pytest.mark.shared_lock_object
def test_a_block_inside_its_own_lock_is_rejected(client: raftlock.Client, name: str) -> None:
    lock = client.lock(name, wait=0)
    with lock, ExitStack() as stack:
        with pytest.raises(RuntimeError, match="not reentrant"), lock:
            pass
        with pytest.raises(RuntimeError, match="not reentrant"):
            stack.enter_context(lock)


@pytest.mark.shared_lock_object
def test_who_has_lost_his_lock_leaves_the_next_holder_alone(client: raftlock.Client, name: str) -> None:
    lock, stack = client.lock(name, ttl=SHORT_TTL), ExitStack()
    lost = stack.enter_context(lock)
    client.revoke(name, lost.token)
    assert lost.wait_until_lost(WAIT_SECONDS)
    with ExitStack() as other, ThreadPoolExecutor(1) as thread:
        guard = thread.submit(other.enter_context, lock).result()
        with pytest.raises(raftlock.LockLost, match="revoked"):
            stack.close()
        assert guard.held and client.holds(name, guard.token)


@pytest.mark.shared_lock_object
def test_only_its_own_exit_ends_a_block(client: raftlock.Client, name: str) -> None:
    lock = client.lock(name)
    with lock as guard, ThreadPoolExecutor(1) as other:
        with pytest.raises(RuntimeError, match="not acquired"):
            other.submit(lambda: lock.__exit__(None, None, None)).result()
        assert guard.held


@pytest.mark.shared_lock_object
def test_blocks_that_nobody_can_tell_apart_end_with_their_leases(client: raftlock.Client, name: str) -> None:
    """Who calls `__enter__` and `__exit__` himself, from several functions, must be alone."""
    slots = client.lock(name, permits=(1, 3), ttl=SHORT_TTL)

    def enter() -> raftlock.Guard:
        return slots.__enter__()

    with slots as other:
        guards = enter(), enter()
        with pytest.raises(RuntimeError, match="acquired several times, but not by the caller"):
            slots.__exit__(None, None, None)
        assert client.get(name).holder_count == 3, "somebody may still be in these blocks"
        for guard in guards:
            assert guard.wait_until_lost(WAIT_SECONDS) and guard.state == "lost"
        until("the leases expire", lambda: client.get(name).holder_count == 1)
        assert other.held

        # Also if nobody has kept the guards.
        enter()
        enter()
        with pytest.raises(RuntimeError, match="acquired several times, but not by the caller"):
            slots.__exit__(None, None, None)
        gc.collect()
        with client.lock(f"{name}:next"):
            # A release would have come before this lock.
            assert client.get(name).holder_count == 3


@pytest.mark.shared_lock_object
def test_a_class_around_a_lock_enters_and_leaves_in_one_thread(client: raftlock.Client, name: str) -> None:
    class Slots:
        lock = client.lock(name, permits=(1, 2))

        def __enter__(self) -> raftlock.Guard:
            return self.lock.__enter__()

        def __exit__(self, *error: Any) -> None:
            self.lock.__exit__(*error)

    slots = Slots()

    def leave_first() -> None:
        with slots as mine:
            assert mine.held
        assert not mine.held

    with slots as other, ThreadPoolExecutor(1) as pool:
        pool.submit(leave_first).result()
        assert other.held


@pytest.mark.shared_lock_object
def test_a_block_belongs_to_its_frame_also_when_that_is_gone(client: raftlock.Client, name: str) -> None:
    """As with `ExitStack`. Python gives the memory of the frame to others, and they have not entered the block."""
    lock = client.lock(name, wait=0)

    def enter(depth: int) -> raftlock.Guard:
        return enter(depth - 1) if depth else lock.__enter__()

    enter(0)
    with ThreadPoolExecutor(1) as other, pytest.raises(raftlock.NotAcquired):
        other.submit(enter, 200).result()
    lock.__exit__(None, None, None)


@pytest.mark.shared_lock_object
def test_blocks_inside_one_another_end_all_their_guards(client: raftlock.Client, name: str) -> None:
    slots = client.lock(name, permits=(1, 5))

    def request() -> Iterator[None]:
        with slots:
            yield

    with slots, slots:
        other = request()
        next(other)
        with slots:
            next(other, None)
            with slots:
                assert client.get(name).holder_count == 4
    assert client.get(name).holder_count == 0


def test_the_truth_of_a_lock_is_no_lock(client: raftlock.Client, name: str) -> None:
    with pytest.raises(TypeError, match="acquire"):
        bool(client.lock(name))


def test_coroutines_and_generators_are_refused(client: raftlock.Client, name: str) -> None:
    async def coroutine(*_: object) -> None: ...

    def generator() -> Iterator[int]:
        yield 1

    for function in (coroutine, generator):
        with pytest.raises(TypeError, match="without the lock"):
            client.lock(name)(function)()
    with pytest.raises(TypeError, match="AsyncClient"):
        client.once(name, coroutine, keep=60)
    assert client.once(name, lambda _: None, keep=60)


@pytest.mark.shared_lock_object
def test_threads_share_a_lock_object(client: raftlock.Client, name: str) -> None:
    lock, inside, most = client.lock(name), 0, 0

    def work() -> None:
        nonlocal inside, most
        for _ in range(5):
            with lock:
                inside += 1
                most = max(most, inside)
                inside -= 1

    threads = [threading.Thread(target=work) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert most == 1


def test_a_function_with_a_lock(client: raftlock.Client, name: str) -> None:
    @client.lock(name)
    def holder(prefix: str) -> str:
        holder = client.get(name).holder
        return prefix + (holder.owner if holder else "nobody")

    assert holder("held by ").startswith("held by ") and "nobody" not in holder("")
    assert holder.__name__ == "holder"


def test_an_exception_of_the_block_comes_out_and_frees_the_lock(client: raftlock.Client, name: str) -> None:
    with pytest.raises(KeyError, match="mine"), client.lock(name):
        raise KeyError("mine")
    assert client.get(name).holder is None


def test_an_interpreter_that_is_busy_for_two_ttls_keeps_its_locks(client: raftlock.Client, name: str) -> None:
    other = Program("with client.lock(name + '/2'): print('holds', flush=True); input(); time.sleep(1)", name)
    assert other.line() == "holds"
    with client.lock(name, ttl=SHORT_TTL) as guard:
        # This wait ends while no Python code can run: whoever wakes Python then must not be who renews the leases.
        waiting = threading.Thread(target=lambda: client.lock(f"{name}/2", ttl=SHORT_TTL).acquire())
        waiting.start()
        until("the thread waits", lambda: client.get(f"{name}/2").queue_length == 1)
        other.write("release\n")
        hold_the_gil(2 * SHORT_TTL)
        assert guard.held
        guard.check()
        assert client.holds(name, guard.token)
        assert other.end() == ""
        waiting.join()


def test_times_and_wrong_arguments(client: raftlock.Client, name: str) -> None:
    with client.lock(name, ttl=timedelta(seconds=500), wait=timedelta(seconds=WAIT_SECONDS)) as guard:
        assert 400 < guard.remaining <= 500
    with pytest.raises(ValueError, match="ttl must be a finite, non-negative number of seconds, got -1"):
        client.lock(name, ttl=-1).acquire()
    with pytest.raises(TypeError, match="ttl must be a number of seconds or a timedelta, not .*str"):
        client.lock(name, ttl="5").acquire()  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="ttl must be a finite, non-negative number of seconds, got -1"):
        client.lock(name, ttl=timedelta(seconds=-1)).acquire()
    with pytest.raises(TypeError, match="not list.*lock\\('a', 'b'\\)"):
        client.lock(["a", "b"])  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="one of four"):
        client.lock(name, permits=4)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="metadata"):
        client.lock(name, metadata={"pid": 1})  # type: ignore[dict-item]
    with pytest.raises(ValueError, match="between 1s and 24h"):
        client.lock(name, ttl=0.5).acquire()
    with pytest.raises(TypeError, match="timeout: `wait` is how long to wait"):
        client.lock(name, timeout=5)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="0 s|above 0"):
        raftlock.Client("n1:1", connect_timeout=0)


def test_no_server_is_told_as_a_connection_error() -> None:
    with pytest.raises(ConnectionError, match="refused"):
        raftlock.Client("127.0.0.1:1", connect_timeout=3).get("x")


def test_shared_locks_permits_and_several_at_once(client: raftlock.Client, name: str) -> None:
    with client.lock(name, shared=True), client.lock(name, shared=True, wait=0):
        assert client.lock(name).acquire(blocking=False) is None
    with client.lock(name, permits=(1, 2)), client.lock(name, permits=(1, 2), wait=0):
        assert client.lock(name, permits=(1, 2)).acquire(blocking=False) is None
    with client.lock(f"{name}/a", f"{name}/b") as guard:
        assert guard.names == [f"{name}/a", f"{name}/b"]
        assert client.lock(f"{name}/b").acquire(blocking=False) is None


def test_work_that_is_done_once(client: raftlock.Client, name: str) -> None:
    ran: list[int] = []

    def fail(_: raftlock.Guard) -> None:
        raise OSError("no paper")

    with pytest.raises(ValueError, match="366 days"):
        client.once(name, lambda guard: ran.append(guard.token), keep=0)
    with pytest.raises(OSError, match="no paper"):
        client.once(name, fail, keep=60)
    assert client.once(name, lambda guard: ran.append(guard.token), keep=timedelta(days=1))
    assert [lock.done for lock in client.list(name)] == [True]
    assert not client.once(name, lambda guard: ran.append(guard.token), keep=60)
    assert len(ran) == 1
    with pytest.raises(raftlock.AlreadyDone) as caught:
        client.lock(name).acquire()
    assert caught.value.name == name and caught.value.remaining > 80_000
    assert client.get(name).holder is None
    # Another job that is done already is no reason to think that this one is.
    with pytest.raises(raftlock.AlreadyDone):
        client.once(f"{name}/2", lambda _: client.lock(name).acquire(), keep=60)
    assert client.once(f"{name}/2", lambda _: None, keep=60)


def test_a_leader_is_followed_by_watch_and_begins_again_after_a_revocation(client: raftlock.Client, name: str) -> None:
    terms: list[int] = []
    is_seen = threading.Event()

    def work(guard: raftlock.Guard) -> str:
        terms.append(guard.token)
        guard.annotate({"addr": f"term {len(terms)}"})
        while len(terms) == 1:
            guard.check()
            time.sleep(0.01)
        assert is_seen.wait(WAIT_SECONDS)
        return "done"

    led: list[str] = []
    leading = threading.Thread(target=lambda: led.append(client.lock(name, ttl=SHORT_TTL).lead(work)))
    leading.start()
    seen = []
    for lock in client.watch(name):
        seen.append(lock.holder.metadata.get("addr") if lock.holder else None)
        if seen[-1] == "term 1":
            client.revoke(name, terms[0], "try again")
        if seen[-1] == "term 2":
            break
    is_seen.set()
    leading.join()
    assert led == ["done"] and terms[0] < terms[1]


def test_a_holder_sees_who_revokes_its_lock(client: raftlock.Client, name: str) -> None:
    with raftlock.Client(owner="ann") as ann, client.lock(name) as guard:
        assert guard.revocation is None and not guard.wait_until_lost(0)
        assert 0 < ann.revoke(name, guard.token, "stuck") <= LONG_TTL + 1
        until("the holder is notified", lambda: guard.state == "revoked")
        assert guard.revocation == raftlock.Revocation("ann", "stuck") and guard.held


def test_a_released_lock_counts_as_over(client: raftlock.Client, name: str) -> None:
    with client.lock(name) as guard:
        guard.release()
        assert guard.wait_until_lost(timedelta(days=300))


def test_a_lost_lock_is_told_at_the_end_of_the_block(client: raftlock.Client, name: str) -> None:
    with pytest.raises(raftlock.LockLost, match="revoked"), client.lock(name, ttl=SHORT_TTL) as guard:
        client.revoke(name, guard.token)
        assert guard.wait_until_lost(WAIT_SECONDS)
        assert not guard.held and guard.state == "lost"


def test_only_a_held_lock_cannot_be_pickled(client: raftlock.Client, name: str) -> None:
    lock = pickle.loads(pickle.dumps(client)).lock(name)
    with pickle.loads(pickle.dumps(lock)) as guard:
        assert client.holds(name, guard.token)
        for held in (guard, lock_of(client, name)):
            with pytest.raises(TypeError, match="cannot pickle"):
                pickle.dumps(held)


def lock_of(client: raftlock.Client, name: str) -> raftlock.Lock:
    lock = client.lock(f"{name}/held")
    assert lock.acquire()
    return lock


@within(0.5)
def test_ctrl_c_ends_a_wait_and_leaves_no_waiter(client: raftlock.Client, name: str, limit: float) -> None:
    with client.lock(name):
        program = Program("print('waits', flush=True); client.lock(name).acquire()", name)
        assert program.line() == "waits"
        until("the program waits", lambda: client.get(name).queue_length == 1)
        program.process.send_signal(signal.SIGINT)
        until("the queue is empty", lambda: client.get(name).queue_length == 0, limit=limit)
        assert "KeyboardInterrupt" in program.end()


ENDS: dict[str, Callable[[str], bool]] = {
    "pass": lambda stderr: stderr == "",
    "sys.exit(3)": lambda stderr: stderr == "",
    "raise KeyError('mine')": lambda stderr: "mine" in stderr,
    "signal.raise_signal(signal.SIGINT)": lambda stderr: "KeyboardInterrupt" in stderr,
}


@pytest.mark.parametrize("end", ENDS)
def test_a_program_that_ends_frees_its_locks_at_once(client: raftlock.Client, name: str, end: str) -> None:
    with client.lock(f"{name}/busy"):
        source = """
import signal
held = client.lock(name)
held.acquire()
ended = threading.Thread(target=client.lock(name + '/thread').acquire)
ended.start()
ended.join()
threading.Thread(target=client.lock(name + '/busy').acquire, daemon=True).start()
while not client.get(name + '/busy').queue_length: time.sleep(0.01)
print('holds', flush=True)
sys.stdin.read()
"""
        program = Program(source + end, name)
        assert program.line() == "holds"
        assert client.get(name).holder and client.get(f"{name}/thread").holder
        stderr = program.end()
        assert ENDS[end](stderr), stderr
        assert client.get(name).holder is None and client.get(f"{name}/thread").holder is None
        assert client.get(f"{name}/busy").queue_length == 0


def test_a_cluster_that_is_silent_at_the_end_keeps_no_other_waiting(client: raftlock.Client, name: str) -> None:
    source = """
import socket
raftlock._client.EXIT_LIMIT = 1
silent = socket.create_server(("127.0.0.1", 0))
other = raftlock.Client(f"127.0.0.1:{silent.getsockname()[1]}")
threading.Thread(target=lambda: other.lock('x').acquire(), daemon=True).start()
client.lock(name).acquire()
while not other._calls.is_started(): time.sleep(0.01)
"""
    Program(source, name).end()
    until("the lock is free", lambda: client.get(name).holder is None)


def test_the_end_of_a_program_waits_for_no_daemon_thread(client: raftlock.Client, name: str) -> None:
    with client.lock(name):
        source = """
import atexit
raftlock._client.EXIT_LIMIT = 1
waiting = threading.Thread(target=lambda: client.lock(name).acquire(), daemon=True)
# `join` is called after the handler of raftlock.
atexit.unregister(raftlock._client.close_clients)
atexit.register(waiting.join)
atexit.register(raftlock._client.close_clients)
waiting.start()
while not client.get(name).queue_length: time.sleep(0.01)
"""
        assert "ClientClosed" in Program(source, name).end()
