"""The examples, as a user runs them."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import raftlock
from raftlock_harness import WAIT_SECONDS, Cluster, until

EXAMPLES = Path(__file__).parent.parent / "examples"


def test_two_payment_services_charge_each_payment_once(servers: Cluster, tmp_path: Path) -> None:
    command = [sys.executable, str(EXAMPLES / "payments.py"), str(tmp_path / "payments.db")]
    services = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True) for _ in range(2)]
    charged = [int(service.communicate(timeout=WAIT_SECONDS)[0].split()[1]) for service in services]
    assert sum(charged) == 40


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
