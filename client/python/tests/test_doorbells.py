"""The blocking client reuses its doorbells, keeps few of them idle, and never shares one with a forked child."""

from __future__ import annotations

import math
import select
import sys
from types import FrameType
from typing import Any

import pytest
import raftlock
from conftest import Program
from raftlock import _doorbell, _raftlock
from raftlock_harness import WAIT_SECONDS, Cluster

#: `idle()` identifies the sockets of the idle doorbells, across processes.
IDLE = """
def idle(): return {os.fstat(doorbell.fileno()).st_ino for doorbell in raftlock._doorbell.current_pool().idle}
"""


def output_of(source: str, name: str) -> str:
    program = Program(f"signal.alarm({WAIT_SECONDS}){IDLE}{source}", name)
    line, errors = program.line(), program.end()
    assert not errors
    return line


def test_calls_reuse_a_doorbell(client: raftlock.Client, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def create() -> _raftlock.Doorbell:
        created.append(_raftlock.Doorbell())
        return created[-1]

    created: list[_raftlock.Doorbell] = []
    _doorbell.current_pool().idle.clear()
    monkeypatch.setattr(_doorbell, "try_doorbell", create)
    for _ in range(10):
        with client.lock(name):
            assert not client.lock(name).acquire(blocking=False)
    assert len(created) == 1


@pytest.mark.parametrize(("limit", "kept"), [(256, 4), (2048, _doorbell.IDLE_MAX)])
def test_few_doorbells_stay_open_after_a_burst_and_none_after_close(servers: Cluster, name: str, limit: int, kept: int) -> None:
    source = f"""
import resource
resource.setrlimit(resource.RLIMIT_NOFILE, ({limit}, {limit}))
def take():
    with client.lock(name): pass
threads = [threading.Thread(target=take) for _ in range(40)]
with client.lock(name):
    for thread in threads: thread.start()
    while client.get(name).queue_length < 40: time.sleep(0.01)
for thread in threads: thread.join()
kept = len(idle())
client.close()
print(kept, len(idle()))
"""
    assert output_of(source, name) == f"{kept} 0"


def test_a_late_ring_does_not_end_the_next_wait(client: raftlock.Client, name: str) -> None:
    with client.lock(name) as guard:
        doorbell = _doorbell.current_pool().idle[-1]
        with client.lock(f"{name}/other") as other:
            lost = other._native.lost()
            assert lost.poll(doorbell, 0) is None
            dropped = other._native.release()
        assert select.select([doorbell], [], [], WAIT_SECONDS)[0] and dropped
        assert not guard.wait_until_lost(0.05)
        assert not select.select([doorbell], [], [], 0)[0]


@pytest.mark.parametrize("fork", ["os.fork", "ctypes.PyDLL(None).fork"])
def test_a_child_does_not_use_the_idle_doorbells_of_its_parent(servers: Cluster, name: str, fork: str) -> None:
    source = f"""
import ctypes
# Without an event thread, which could be waiting for the GIL during a fork in C.
raftlock._events.Reader.start = lambda _: None
client.get(name)
inherited = idle()
if not (child := {fork}()):
    signal.alarm({WAIT_SECONDS})
    client.get(name)
    os._exit(0 if idle() and not idle() & inherited else 1)
print(os.waitpid(child, 0)[1], idle() == inherited)
"""
    assert output_of(source, name) == "0 True"


def test_a_signal_handler_forks_while_a_call_is_waiting(servers: Cluster, name: str) -> None:
    """The parent stays in its handler until the child has seen the ring and exited, so a child that takes the wake-up blocks the parent."""
    source = f"""
import select
guard = client.lock(name).acquire()
inherited, parent, poll = idle(), os.getpid(), select.poll
def fork(*_):
    global status
    if child := os.fork():
        guard.release()
        status = os.waitpid(child, 0)[1]
    else:
        signal.alarm({WAIT_SECONDS})
def interrupted_poll():
    select.poll = poll
    signal.raise_signal(signal.SIGUSR1)
    return poll()
signal.signal(signal.SIGUSR1, fork)
select.poll = interrupted_poll
try:
    guard.wait_until_lost()
except RuntimeError:
    assert os.getpid() != parent
    client.get(name)
    os._exit(0 if idle() and not idle() & inherited else 1)
print(status)
"""
    assert output_of(source, name) == "0"


def test_a_thread_forks_while_another_is_waiting(servers: Cluster, name: str) -> None:
    source = f"""
guard = client.lock(name).acquire()
inherited = idle()
waiter = threading.Thread(target=guard.wait_until_lost)
waiter.start()
while raftlock._doorbell.current_pool().idle: time.sleep(0.01)
client.get(name)
inherited |= idle()
if not (child := os.fork()):
    signal.alarm({WAIT_SECONDS})
    client.get(name)
    os._exit(0 if idle() and not idle() & inherited else 1)
status = os.waitpid(child, 0)[1]
guard.release()
waiter.join()
print(status, idle() == inherited)
"""
    assert output_of(source, name) == "0 True"


def test_an_interrupt_at_any_line_leaves_the_pool_usable(client: raftlock.Client, name: str) -> None:
    left = math.inf

    def interrupt(frame: FrameType, event: str, _: object) -> Any:
        nonlocal left
        if frame.f_globals["__name__"] in ("raftlock._client", "raftlock._doorbell") and (left := left - 1) < 0:
            raise KeyboardInterrupt
        return interrupt

    previous, interrupts = sys.gettrace(), 0
    for steps in range(60):
        left = steps
        sys.settrace(interrupt)
        try:
            client.get(name)
        except KeyboardInterrupt:
            interrupts += 1
        finally:
            left = math.inf
            sys.settrace(previous)
        idle = _doorbell.current_pool().idle
        assert len(set(idle)) == len(idle) and not client.get(name).holders
    assert interrupts > 10
