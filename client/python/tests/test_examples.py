"""The examples, as a user runs them. tests/external/sql runs the payment recipes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import raftlock
from raftlock_harness import WAIT_SECONDS, until

EXAMPLES = Path(__file__).parent.parent / "examples"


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
