"""The leaders, with a lost lock and an outage."""

import re

from deployment import Deployment, Host, SideBySide
from snippets import LEADERS, Snippet


def wait_for_term(host: Host, after: int = 0) -> int:
    """Waits until the leader works with a fencing token above `after`, and returns that token."""

    def newer_token() -> int | None:
        tokens = map(int, re.findall(r"works with token (\d+)\n", host.process.output()))
        return next((token for token in tokens if token > after), None)

    return host.process.wait_until("a new term starts", newer_token)


def test_a_leader_that_loses_its_lock_rejoins(side_by_side: SideBySide) -> None:
    def check(deployment: Deployment, leader: Snippet) -> None:
        host = deployment.start("a", leader.language, leader.arguments)
        first_token = wait_for_term(host)

        deployment.revoke_now(leader.lock)

        wait_for_term(host, after=first_token)
        assert deployment.holder_pid(leader.lock) == host.process.pid

    side_by_side(check, LEADERS)


def test_a_leader_whose_lease_expires_in_an_outage_rejoins(side_by_side: SideBySide) -> None:
    def check(deployment: Deployment, leader: Snippet) -> None:
        host = deployment.start("a", leader.language, leader.arguments)
        first_token = wait_for_term(host)

        with deployment.outage():
            host.wait_for_loss()

        wait_for_term(host, after=first_token)
        assert deployment.holder_pid(leader.lock) == host.process.pid

    side_by_side(check, LEADERS)


def test_a_candidate_that_starts_in_an_outage_leads_afterward(side_by_side: SideBySide) -> None:
    def check(deployment: Deployment, leader: Snippet) -> None:
        with deployment.server_down():
            host = deployment.start("a", leader.language, leader.arguments)
            host.wait_for_output("cannot join the election")

        wait_for_term(host)
        assert deployment.holder_pid(leader.lock) == host.process.pid

    side_by_side(check, LEADERS)
