"""The examples, as a user runs them."""

from __future__ import annotations

import asyncio
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
import raftlock
from raftlock_harness import WAIT_SECONDS, Cluster, until

EXAMPLES = Path(__file__).parent.parent / "examples"


def test_two_payment_services_charge_each_payment_once(servers: Cluster, tmp_path: Path) -> None:
    command = [sys.executable, str(EXAMPLES / "payments.py"), str(tmp_path / "payments.db")]
    services = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True) for _ in range(2)]
    charged = [int(service.communicate(timeout=WAIT_SECONDS)[0].split()[1]) for service in services]
    assert sum(charged) == 40


def test_a_payment_is_recorded_once_after_a_timeout_and_a_stale_holder(servers: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(EXAMPLES))
    import payments

    keys = []

    async def charge(key: str, cents: int) -> bool:
        keys.append(key)
        assert not db.in_transaction and db.execute("SELECT state FROM payments WHERE id = 1").fetchone() == ("charging",)
        if len(keys) == 1:
            raise TimeoutError
        if len(keys) == 2:
            db.executescript("UPDATE payments SET token = token + 1")  # a successor's claim
        return True

    async def attempts() -> list[bool]:
        async with raftlock.AsyncClient() as client:
            with pytest.raises(TimeoutError):
                await payments.pay(client, db, 1)
            return [await payments.pay(client, db, 1) for _ in range(3)]

    monkeypatch.setattr(payments, "charge", charge)
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript(payments.SCHEMA)
        assert asyncio.run(attempts()) == [False, True, False]
        assert (keys, db.execute("SELECT * FROM ledger").fetchall()) == (["payment:1"] * 3, [(1, 500)])


def test_sigterm_ends_a_waiting_process_at_once_and_a_leader_after_its_job(client: raftlock.Client) -> None:
    command = [sys.executable, str(EXAMPLES / "leader.py")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as leader:
        try:
            assert leader.stdout and leader.stdout.readline() == "job started\n"
            waiter = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
            until("the second process waits", lambda: len(client.get("orderly-leader").waiters) == 1)
            waiter.terminate()
            assert (waiter.communicate(timeout=WAIT_SECONDS)[0], waiter.returncode) == ("", 0)
        finally:
            leader.terminate()
        assert leader.stdout.read().endswith("job finished\n") and leader.wait(WAIT_SECONDS) == 0
    assert client.get("orderly-leader").holder is None
