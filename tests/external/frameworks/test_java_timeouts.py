"""The Java README's recipes for timeouts, on the standard executors."""

from deployment import Deployment
from raftlock_harness import run


def test_a_job_that_overruns_is_interrupted_and_an_immediate_retry_on_its_thread_succeeds(deployment: Deployment) -> None:
    host = deployment.start("a", "java", "overrun")
    host.wait_for_output("failed with java.lang.InterruptedException, interrupted: false")

    deployment.let_finish("job")
    assert host.process.wait() == 0
    assert deployment.events() == ["a starts job", "a starts job", "a ends job"]
    assert not deployment.holders("jobs")


def test_a_future_that_times_out_withdraws_its_request(deployment: Deployment) -> None:
    run("raftlock", "lock", "jobs", "--ttl=10m", "--id=test", env=deployment.env)
    host = deployment.start("a", "java", "futures")

    # One request for each of the README's two recipes.
    deployment.wait_for_waiters("jobs", 2)
    deployment.wait_for_waiters("jobs", 0)
    host.wait_for_output("Caused by: java.util.concurrent.TimeoutException", times=2)

    run("raftlock", "unlock", "jobs", "--id=test", env=deployment.env)
    assert not deployment.holders("jobs")
    assert host.process.is_running() and deployment.events() == []
