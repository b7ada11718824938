"""The READMEs' leaders, with their handling of SIGTERM, in a rolling deploy. client/python/tests/test_examples.py covers Python's."""

import pytest
from deployment import Deployment
from raftlock_harness import until


@pytest.mark.parametrize(("language", "exit_code"), [("go", 0), ("javascript", 0), ("java", 143)])
def test_sigterm_withdraws_a_candidate_and_hands_over_leadership(deployment: Deployment, language: str, exit_code: int) -> None:
    leader = deployment.start("a", language, "lead")
    until("a leads", lambda: deployment.holders("scheduler"))
    candidate = deployment.start("b", language, "lead")
    deployment.wait_for_waiters("scheduler", 1)
    successor = deployment.start("c", language, "lead")
    deployment.wait_for_waiters("scheduler", 2)

    assert candidate.process.terminate() == exit_code
    assert leader.process.terminate() == exit_code

    # Without waiting: neither process has left a lease to expire.
    assert deployment.holder_pid("scheduler") == successor.process.pid
