"""One client's requests for one lock are granted in the order of the calls."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest
import raftlock
from conftest import LONG_TTL
from raftlock_harness import PATIENT_ELECTIONS, WAIT_SECONDS, Proxy, Rig

ROUNDS = 100

#: Long enough for all rounds to run in step. On a slower machine the test detects less, but it does not fail.
ROUND_TRIP_SECONDS = 0.2


async def run_round(client: raftlock.AsyncClient, account: str, unrelated: raftlock.AsyncGuard) -> list[str]:
    """
    With a maximum hold time, each lock needs its own session. The deposit finds none that is spare, and opens one. During that round trip,
    the release of the unrelated lock leaves a spare session, with which the withdrawal could reach the server first.
    """
    applied: list[str] = []

    async def apply(operation: str) -> None:
        async with client.lock(account):
            applied.append(operation)

    # Tasks start in the order of their creation.
    async with asyncio.TaskGroup() as tasks:
        release = tasks.create_task(unrelated.release())
        await asyncio.sleep(ROUND_TRIP_SECONDS / 2)
        tasks.create_task(apply("deposit"))
        await release
        tasks.create_task(apply("withdrawal"))
    return applied


@pytest.mark.parametrize("max_hold", [None, LONG_TTL])
def test_a_later_request_does_not_overtake_an_earlier_one(rig: Rig, max_hold: float | None) -> None:
    async def main(endpoint: str) -> list[list[str]]:
        async with raftlock.AsyncClient(endpoint, connect_timeout=WAIT_SECONDS, default_ttl=LONG_TTL, default_max_hold=max_hold) as client:
            unrelated = await asyncio.gather(*(client.lock(f"unrelated:{number}") for number in range(ROUNDS)))
            return await asyncio.gather(*(run_round(client, f"account:{number}", guard) for number, guard in enumerate(unrelated)))

    [server] = rig.cluster(*PATIENT_ELECTIONS, size=1)
    with closing(Proxy(ROUND_TRIP_SECONDS)) as proxy:
        rounds = asyncio.run(main(f"127.0.0.1:{proxy.listen_for(server.port)}"))
    assert rounds.count(["deposit", "withdrawal"]) == ROUNDS
