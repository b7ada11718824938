"""The blocking client and the event threads at the process's limits. The common suite covers `AsyncClient`."""

from __future__ import annotations

import threading

import pytest
import raftlock
from conftest import SHORT_TTL, Program
from raftlock_harness import WAIT_SECONDS, Cluster, until


@pytest.mark.parametrize("has_idle_doorbell", [False, True])
def test_a_thread_without_descriptors_learns_of_a_loss_and_can_release(servers: Cluster, name: str, has_idle_doorbell: bool) -> None:
    source = f"""
import resource
kept, expiring = client.lock(name).acquire(), client.lock(name + "/short", ttl={SHORT_TTL}, auto_renew=False).acquire()
if not {has_idle_doorbell}: raftlock._doorbell.current_pool().idle.clear()
limits = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
is_lost = expiring.wait_until_lost()
kept.release()
resource.setrlimit(resource.RLIMIT_NOFILE, limits)  # A read opens its own connection.
print(is_lost, not client.get(name).holders)
"""
    program = Program(source, name)
    assert program.line() == "True True", program.end()
    program.end()


def test_events_arrive_once_a_thread_can_be_started(servers: Cluster, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    events: list[raftlock.LockEvent] = []
    with raftlock.Client(connect_timeout=WAIT_SECONDS, on_event=events.append) as client:
        with monkeypatch.context() as shortage:
            shortage.setattr(threading.Thread, "start", fail)
            with client.lock(name):
                pass
        client.get(name)
        until("both events arrive", lambda: [event.kind for event in events] == ["acquired", "released"])
