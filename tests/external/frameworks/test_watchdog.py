"""The election guide's recipe for replacing a hung leader."""

import re
import time

import pytest
from deployment import Deployment, Fault, Host
from raftlock_harness import WAIT_SECONDS, run

LOCK = "scheduler"
OUTAGE_SECONDS = 9

#: Shorter than the outage, so that a leader that blocks in the outage is terminated.
LIMIT = 8

#: For a test that waits for the limit to pass, and for the lease to expire.
SHORT_LIMIT, SHORT_TTL = 5, 5


def start_leader(deployment: Deployment, limit: int, ttl: int | None = None) -> Host:
    deployment.shorten(watchdog=limit, ttl=ttl)
    leader = deployment.start("a", "python", "watched_leader")
    leader.wait_for_output("idle")
    return leader


def start_standby(deployment: Deployment) -> Host:
    """Its times are as shipped."""
    deployment.shorten()
    standby = deployment.start("b", "python", "watched_leader")
    deployment.wait_for_waiters(LOCK, 1)
    return standby


def submit_job(deployment: Deployment) -> None:
    (deployment.rig.dir / "job").touch()


def wait_until_idle_for(leader: Host, seconds: float) -> None:
    def has_idled() -> bool:
        times = [float(found) for found in re.findall(r"idle at (.*)\n", leader.process.output())]
        return bool(times) and times[-1] - times[0] > seconds

    leader.process.wait_until(f"the leader has been idle for {seconds} s", has_idled)


@pytest.mark.parametrize(("fault", "slack"), [("deadlock", WAIT_SECONDS), pytest.param("sleep", 1, marks=pytest.mark.performance)])
def test_a_standby_replaces_a_hung_leader_within_the_limit_plus_one_ttl(deployment: Deployment, fault: Fault, slack: int) -> None:
    leader = start_leader(deployment, SHORT_LIMIT, SHORT_TTL)
    standby = start_standby(deployment)
    with deployment.fault("job", fault):
        submit_job(deployment)
        deployment.wait_for("a starts job")
    hung_at = time.monotonic()

    deployment.let_finish("job")
    submit_job(deployment)
    deployment.wait_for("b ends job")
    assert time.monotonic() - hung_at < SHORT_LIMIT + SHORT_TTL + slack

    assert deployment.events() == ["a starts job", "b starts job", "b ends job"]
    assert deployment.holder_pid(LOCK) == standby.process.pid
    assert leader.process.wait() == 1
    assert f"Timeout (0:00:0{SHORT_LIMIT})" in leader.process.output() and "in run_next_job" in leader.process.output()


def test_a_healthy_leader_keeps_its_lock_while_idle_and_through_an_outage(deployment: Deployment) -> None:
    leader = start_leader(deployment, LIMIT)
    start_standby(deployment)
    [before] = deployment.holders(LOCK)

    # This leaves at most 27 seconds of the lease, and its first renewal, after 10 seconds, falls into the outage.
    wait_until_idle_for(leader, 2)
    with deployment.outage():
        time.sleep(OUTAGE_SECONDS)

    def is_renewed() -> bool:
        return int(deployment.holders(LOCK)[0]["remainingMs"]) > 28_000

    leader.process.wait_until("the lease is renewed", is_renewed)
    deployment.let_finish("job")
    submit_job(deployment)
    deployment.wait_for("a ends job")

    assert deployment.events() == ["a starts job", "a ends job"]
    assert [holder["fencingToken"] for holder in deployment.holders(LOCK)] == [before["fencingToken"]]


def test_a_revoked_leader_rejoins_the_queue_and_its_watchdog_stops(deployment: Deployment) -> None:
    leader = start_leader(deployment, SHORT_LIMIT, SHORT_TTL)
    standby = start_standby(deployment)

    run("raftlock", "revoke", LOCK, env=deployment.env)
    standby.wait_for_output("idle")
    deployment.wait_for_waiters(LOCK, 1)
    wait_until_idle_for(standby, SHORT_LIMIT)
    assert leader.process.is_running()

    standby.process.kill()
    run("raftlock", "revoke", LOCK, "--now", env=deployment.env)
    deployment.let_finish("job")
    submit_job(deployment)
    deployment.wait_for("a ends job")
    assert deployment.holder_pid(LOCK) == leader.process.pid
