"""Periodic jobs, and candidates under a full quota, for threads and asyncio."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import raftlock
from raftlock_harness import PATIENT_ELECTIONS, WAIT_SECONDS, Cluster, Rig, until

# ShedLock's example: every 15 minutes, at least 14 apart, a job of 3. One minute is 100 ms here.
PERIOD, MIN_GAP, JOB = 1.5, 1.4, 0.3


def test_threads_and_a_task_run_a_job_once_in_its_period(client: raftlock.Client, name: str) -> None:
    runs: list[raftlock.Guard | raftlock.AsyncGuard] = []

    async def in_task() -> bool:
        async with raftlock.AsyncClient(connect_timeout=WAIT_SECONDS) as other:
            return await other.every(name, runs.append, period=3600, min_gap=3000)

    with ThreadPoolExecutor(2) as pool:
        threads = [pool.submit(client.every, name, runs.append, period=3600, min_gap=3000) for _ in range(2)]
        ran = [asyncio.run(in_task()), *(thread.result() for thread in threads)]
    assert (sum(ran), len(runs)) == (1, 1)


@pytest.mark.performance
def test_shedlocks_example_runs_once_in_each_of_eight_periods(client: raftlock.Client, name: str) -> None:
    """Two threads and an asyncio task compete. The asyncio task runs alone in every other period."""
    starts: list[float] = []

    def job(_: object) -> None:
        starts.append(time.monotonic())
        time.sleep(JOB)

    def in_thread() -> bool:
        return client.every(name, job, period=PERIOD, min_gap=MIN_GAP)

    async def in_task() -> bool:
        async with raftlock.AsyncClient(connect_timeout=WAIT_SECONDS) as other:
            return await other.every(name, lambda guard: asyncio.to_thread(job, guard), period=PERIOD, min_gap=MIN_GAP)

    with ThreadPoolExecutor(2) as pool:
        for period in range(1, 9):
            if starts:
                # Counted from the actual start, so that a slow machine cannot shorten a period.
                time.sleep(max(0, starts[-1] + PERIOD - time.monotonic()))
            threads = [pool.submit(in_thread) for _ in range(2 * (period % 2))]
            ran = [asyncio.run(in_task()), *(thread.result() for thread in threads)]
            assert (sum(ran), len(starts)) == (1, period)


def test_a_skip_is_logged_if_the_last_run_is_old(client: raftlock.Client, name: str, caplog: pytest.LogCaptureFixture) -> None:
    hour = timedelta(hours=1)
    assert client.every(name, lambda _: None, period=hour)
    assert not client.every(name, lambda _: None, period=hour)
    assert not caplog.text

    # A mark without a schedule is never replaced, however slow the machine is.
    assert client.once(f"{name}:kept", lambda _: None, keep=hour)
    until("the skip is logged", lambda: not client.every(f"{name}:kept", lambda _: None, period=1) and "job skipped" in caplog.text)

    # The first mark lasts for 50 minutes, but a shorter period makes the job due.
    until("the job is due", lambda: client.every(name, lambda _: None, period=1))


def every(kind: str, name: str, owner: str, **options: Any) -> bool:
    """Runs a daily job with `Client` or `AsyncClient`."""
    client = getattr(raftlock, kind)(owner=owner, connect_timeout=WAIT_SECONDS)
    ran = client.every(name, lambda _: None, period=timedelta(days=1), **options)
    return bool(asyncio.run(ran) if kind == "AsyncClient" else ran)


@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
@pytest.mark.parametrize("hours_late", [7, 23])
def test_a_late_run_counts_from_its_scheduled_time(servers: Cluster, name: str, kind: str, hours_late: int) -> None:
    scheduled = datetime.now(UTC) - timedelta(hours=hours_late)
    assert every(kind, name, "ann", started_at=scheduled)
    assert not every(kind, name, "bob", started_at=scheduled)
    assert every(kind, name, "bob") == (hours_late == 23)


@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
def test_a_client_is_skipped_after_its_own_run(servers: Cluster, name: str, kind: str, caplog: pytest.LogCaptureFixture) -> None:
    assert every(kind, name, "ann", started_at=datetime.now(UTC) - timedelta(hours=17))
    assert not every(kind, name, "ann", min_gap=timedelta(hours=20))
    assert not caplog.text

    assert not every(kind, name, "ann")
    until("the skip is logged", lambda: "late or retried" in caplog.text)


@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
@pytest.mark.parametrize("min_gap", [None, timedelta(hours=20)])
def test_a_coalesced_run_is_logged(
    client: raftlock.Client, name: str, kind: str, min_gap: timedelta | None, caplog: pytest.LogCaptureFixture
) -> None:
    """Yesterday's run and today's wait behind a slow one. Today's is due, but yesterday's does the work for both."""
    yesterday = datetime.now(UTC) - timedelta(days=1)
    with ThreadPoolExecutor(2) as pool, client.lock(name):
        first = pool.submit(every, kind, name, "ann", min_gap=min_gap, started_at=yesterday)
        until("the first run waits", lambda: client.get(name).waiters)
        second = pool.submit(every, kind, name, "bob", min_gap=min_gap)
        # A run that arrives in the same millisecond as the grant is not coalesced.
        until("both runs have waited", lambda: sum(waiter.waiting > 0 for waiter in client.get(name).waiters) == 2)

    assert first.result() and not second.result()
    until("the skip is logged", lambda: "job skipped" in caplog.text)
    assert "job skipped: runs that queue up behind a slow one are coalesced" in caplog.text
    assert "set min_gap" not in caplog.text


def test_a_scheduled_time_in_the_future_counts_as_now(servers: Cluster, name: str) -> None:
    assert every("Client", name, "ann")
    assert not every("Client", name, "ann", started_at=datetime.now(UTC) + timedelta(days=2))
    with pytest.raises(TypeError, match="started_at must be a datetime"):
        every("Client", name, "ann", started_at=time.time())


def test_an_invalid_schedule_runs_nothing(client: raftlock.Client, name: str) -> None:
    with pytest.raises(raftlock.InvalidArgument, match="got 500ms"):
        client.every(name, lambda _: pytest.fail("it ran"), period=0.5)
    with pytest.raises(raftlock.InvalidArgument, match="got 90s"):
        client.every(name, lambda _: pytest.fail("it ran"), period=60, min_gap=90)


@pytest.fixture(scope="module")
def one_lock_only(shared_rig: Rig) -> list[str]:
    """The endpoints of a cluster with a quota of one lock."""
    (shared_rig.dir / "auth.toml").write_text('[anonymous]\nlock = ["*"]\nlocks = 1\n')
    return shared_rig.cluster("--auth=auth.toml", *PATIENT_ELECTIONS).addresses


@pytest.mark.parametrize("with_asyncio", [False, True])
def test_lead_outlasts_a_full_quota(one_lock_only: list[str], with_asyncio: bool, caplog: pytest.LogCaptureFixture) -> None:
    async def lead_in_task() -> int:
        async with raftlock.AsyncClient(one_lock_only, connect_timeout=WAIT_SECONDS) as candidate:
            return await candidate.lock("k", wait=WAIT_SECONDS).lead(lambda _: asyncio.sleep(0, 7))

    with raftlock.Client(one_lock_only, connect_timeout=WAIT_SECONDS) as client, ThreadPoolExecutor(1) as pool:
        with client.lock("other"):
            with pytest.raises(raftlock.LimitReached):
                client.every("job", lambda _: None, period=60)
            with pytest.raises(raftlock.LimitReached):
                client.once("job", lambda _: None, keep=60)
            led = pool.submit(
                lambda: asyncio.run(lead_in_task()) if with_asyncio else client.lock("k", wait=WAIT_SECONDS).lead(lambda _: 7)
            )
            until("the candidate is rejected", lambda: "k: cannot join the election yet" in caplog.text or led.done())
        assert led.result() == 7
        assert "k: cannot join the election yet" in caplog.text


@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
def test_lead_waits_for_a_server_that_starts_later(rig: Rig, kind: str, caplog: pytest.LogCaptureFixture) -> None:
    ports = [rig.port() for _ in range(3)]
    client = getattr(raftlock, kind)(f"127.0.0.1:{ports[0]}", connect_timeout=0.5)

    def run(output: Any) -> object:
        return asyncio.run(output) if kind == "AsyncClient" else output

    with ThreadPoolExecutor(1) as pool:
        try:
            led = pool.submit(lambda: run(client.lock("k").lead(lambda _: 7)))
            until("the first attempt fails", lambda: "k: cannot join the election yet" in caplog.text or led.done())
            rig.server(ports=ports)
            assert led.result(WAIT_SECONDS) == 7
        finally:
            run(client.close())
