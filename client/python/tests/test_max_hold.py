"""The maximum hold time frees a lock only when its work has returned."""

from __future__ import annotations

import asyncio
import math

import pytest
import raftlock
from conftest import LONG_TTL
from raftlock_harness import WAIT_SECONDS


def test_a_block_keeps_its_lock_until_it_returns(client: raftlock.Client, name: str) -> None:
    with pytest.raises(raftlock.LockLost) as lost, client.lock(name, max_hold=0.2) as guard:
        assert guard.wait_until_lost(WAIT_SECONDS)
        assert client.holds(name, guard.token)
    assert (lost.value.cause, guard.state) == ("max_hold", "lost")
    assert client.get(name).holder is None


def test_a_late_job_is_not_marked_done(client: raftlock.Client, name: str) -> None:
    with pytest.raises(raftlock.LockLost) as lost:
        client.once(name, lambda guard: guard.wait_until_lost(WAIT_SECONDS), keep=600, max_hold=0.2)
    assert lost.value.cause == "max_hold"
    assert client.once(name, lambda _: None, keep=600, wait=0)


def test_a_leader_rejoins_after_its_term(client: raftlock.Client, name: str) -> None:
    tokens: list[int] = []

    def term(guard: raftlock.Guard) -> None:
        tokens.append(guard.token)
        if len(tokens) == 1:
            guard.wait_until_lost(WAIT_SECONDS)

    client.lock(name, ttl=600, wait=WAIT_SECONDS, max_hold=1).lead(term)
    assert tokens[0] < tokens[1]


def test_a_canceled_block_leaves_its_lease_to_expire(client: raftlock.Client, name: str) -> None:
    async def hang() -> None:
        async with (
            raftlock.AsyncClient(connect_timeout=WAIT_SECONDS, default_ttl=LONG_TTL, default_max_hold=0.2) as own,
            own.lock(f"{name}/unlimited", max_hold=math.inf) as unlimited,
        ):
            with pytest.raises(raftlock.LockLost, match="maximum hold time"):
                async with own.lock(name):
                    await asyncio.sleep(WAIT_SECONDS)
                    pytest.fail("the block was not canceled")
            assert unlimited.held

    asyncio.run(hang())
    assert client.get(name).holder
