"""A lock from `acquire` without automatic renewal outlives its client and its process."""

from __future__ import annotations

import pytest
import raftlock
from conftest import Program
from raftlock.testing import StubClient
from raftlock_harness import WAIT_SECONDS

PRELUDE = """
import asyncio, multiprocessing
cooldown = client.lock(name, ttl=600, auto_renew=False)
"""

ASYNC_CLIENT = f"""
async def main():
    async with raftlock.AsyncClient(connect_timeout={WAIT_SECONDS}) as locks:
        await locks.lock(name, ttl=600, auto_renew=False).acquire()
asyncio.run(main())
"""

CHILD = """
child = multiprocessing.get_context("fork").Process(target=cooldown.acquire)
child.start()
child.join()
"""


def is_held_after(script: str, client: raftlock.Client, name: str) -> bool:
    assert Program(PRELUDE + script, name).end() == ""
    return client.lock(name).locked()


@pytest.mark.parametrize(
    "script",
    [
        "cooldown.acquire()",
        "with client: cooldown.acquire()",
        "cooldown.acquire().extend(1200)",
        "client.lock(name, ttl=600, auto_renew=False, max_hold=300).acquire()",
        ASYNC_CLIENT,
        CHILD,
    ],
    ids=["exit", "with", "extended", "max_hold", "asyncio", "child"],
)
def test_a_cooldown_stays_held(client: raftlock.Client, name: str, script: str) -> None:
    assert is_held_after(script, client, name)


@pytest.mark.parametrize(
    "script",
    ["with cooldown: pass", "cooldown(lambda: None)()", "cooldown.lead(lambda _: None)", "cooldown.acquire().release()"],
    ids=["block", "decorator", "lead", "release"],
)
def test_other_uses_release_the_lock(client: raftlock.Client, name: str, script: str) -> None:
    assert not is_held_after(script, client, name)


def test_the_stub_does_not_report_a_cooldown_as_released() -> None:
    events: list[raftlock.LockEvent] = []
    with StubClient(on_event=events.append) as stub:
        assert stub.lock("alert", auto_renew=False).acquire()
    assert [event.kind for event in events] == ["acquired", "lost"]
