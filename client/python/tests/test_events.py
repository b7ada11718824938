"""The event hook and the log: in order, in each process, and never in the way of a lock."""

from __future__ import annotations

import gc
import logging
import threading
import time

import pytest
import raftlock
from conftest import SHORT_TTL, Program, within
from raftlock_harness import WAIT_SECONDS, Cluster, until


def test_the_hook_gets_every_event_before_close_returns(servers: Cluster, name: str) -> None:
    events: list[raftlock.LockEvent] = []
    with raftlock.Client(connect_timeout=WAIT_SECONDS, on_event=events.append) as client:
        assert [client.once(name, lambda _: None, keep=60) for _ in range(2)] == [True, False]
        guard = client.lock(f"{name}/a", f"{name}/b").acquire()
    assert [event.kind for event in events] == ["acquired", "released", "skipped", "acquired", "released"]
    assert guard and (events[-1].names, events[-1].token) == (tuple(guard.names), guard.token)


def test_a_loss_is_logged_with_its_cause_while_the_hook_blocks(servers: Cluster, name: str, caplog: pytest.LogCaptureFixture) -> None:
    unblock = threading.Event()
    with raftlock.Client(connect_timeout=WAIT_SECONDS, on_event=lambda _: unblock.wait()) as client:
        with pytest.raises(raftlock.LockLost, match="automatic renewal is off") as lost, client.lock(name, ttl=SHORT_TTL, auto_renew=False):
            until("the loss is logged", lambda: f"{name}: lock lost (expired)" in caplog.text)
        assert lost.value.cause == "expired" and "automatic renewal is off" in caplog.text
        unblock.set()


@within(0.9)
def test_a_hook_may_raise_and_close_its_client(servers: Cluster, name: str, limit: float, caplog: pytest.LogCaptureFixture) -> None:
    took: list[float] = []

    def hook(event: raftlock.LockEvent) -> None:
        if event.kind == "acquired":
            raise KeyError("mine")
        began = time.monotonic()
        client.close()
        took.append(time.monotonic() - began)

    client = raftlock.Client(connect_timeout=WAIT_SECONDS, on_event=hook)
    with client.lock(name):
        pass
    until("the hook has closed the client", lambda: bool(took))
    assert "KeyError: 'mine'" in caplog.text
    assert took[0] < limit


def test_debug_logs_show_each_hold(servers: Cluster, name: str, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.DEBUG, "raftlock"), raftlock.Client(connect_timeout=WAIT_SECONDS) as client, client.lock(name):
        pass
    assert "acquired" in caplog.text and "released" in caplog.text


def test_the_threads_of_a_forgotten_client_exit(servers: Cluster, name: str) -> None:
    before = set(threading.enumerate())
    raftlock.Client(connect_timeout=WAIT_SECONDS, on_event=print).get(name)
    gc.collect()
    until("the threads exit", lambda: set(threading.enumerate()) <= before)


@pytest.mark.parametrize("with_gevent", [False, pytest.param(True, marks=pytest.mark.needs("gevent"))])
def test_parent_and_child_each_get_their_own_events(client: raftlock.Client, name: str, with_gevent: bool) -> None:
    source = f"""
if {with_gevent}:
    import gevent.monkey; gevent.monkey.patch_all()
events = []
client = raftlock.Client(on_event=lambda event: events.append(event.names[0][len(name):]))
def use(suffix):
    events.clear()
    guard = client.lock(name + suffix, max_hold=0.2).acquire()
    while len(events) < 2: time.sleep(0.01)
    print(*events, flush=True)
use('/before')
child = os.fork()
if child: os.waitpid(child, 0)
use('/parent' if child else '/child')
if {with_gevent}: gevent.wait()
"""
    program = Program(source, name)
    log = program.process.communicate(timeout=WAIT_SECONDS)
    assert log[0].split() == ["/before"] * 2 + ["/child"] * 2 + ["/parent"] * 2, log
    assert log[1].count("lock lost (max_hold)") == 3 and "Traceback" not in log[1], log[1]


def test_exit_waits_for_the_events_of_a_forgotten_client(servers: Cluster, name: str) -> None:
    source = """
def slow(event):
    time.sleep(0.05)
    print(event.kind, flush=True)
raftlock.Client(on_event=slow).once(name, lambda _: None, keep=60)
"""
    assert Program(source, name).process.communicate(timeout=WAIT_SECONDS) == ("acquired\nreleased\n", "")


def test_a_hook_that_calls_exit_still_gets_later_events(servers: Cluster, name: str, caplog: pytest.LogCaptureFixture) -> None:
    kinds: list[str] = []

    def hook(event: raftlock.LockEvent) -> None:
        kinds.append(event.kind)
        raise SystemExit(1)

    with raftlock.Client(connect_timeout=WAIT_SECONDS, on_event=hook) as client, client.lock(name):
        pass
    until("both events arrive", lambda: kinds == ["acquired", "released"])
    assert "SystemExit: 1" in caplog.text


def test_a_coroutine_function_is_rejected_as_a_hook() -> None:
    async def hook(_: raftlock.LockEvent) -> None: ...

    with pytest.raises(TypeError, match="on_event must be a regular function"):
        raftlock.AsyncClient("127.0.0.1:50051", on_event=hook)


@pytest.mark.needs("gevent")
def test_events_arrive_if_the_first_call_is_in_the_thread_pool_of_gevent(servers: Cluster, name: str) -> None:
    source = """
import gevent.monkey; gevent.monkey.patch_all()
client = raftlock.Client(on_event=lambda event: print(event.kind, flush=True))
gevent.get_hub().threadpool.apply(client.get, [name])
with client, client.lock(name): pass
"""
    assert Program(source, name).process.communicate(timeout=WAIT_SECONDS)[0] == "acquired\nreleased\n"
