"""The READMEs' `once` and `every`, with a lost lock, an outage and a late run."""

import re

import pytest
from deployment import Deployment, SideBySide
from raftlock_harness import run
from snippets import JOBS, Job

IDLE = "waits for a trigger"
PERIOD_SECONDS = 15 * 60
ONE_RUN = ["a starts report", "a ends report"]

#: How the applications print these errors. A client's own warning about a loss does not match.
LOST = r"LockLost|MayRunAgain|failed: .*lock lost"
UNAVAILABLE = r"Unavailable|cluster unavailable"


class Scheduler:
    """Triggers a job on one host."""

    def __init__(self, deployment: Deployment, job: Job) -> None:
        self._deployment = deployment
        self._job = job
        self._triggers = 0

        self.host = deployment.start("a", job.language, job.arguments)
        self._wait_until_idle()

    def trigger(self) -> None:
        self._triggers += 1
        self._deployment.write("trigger", "")

    def run(self) -> list[str]:
        """Returns the events of one undisturbed run."""
        earlier = len(self._deployment.events())
        self._deployment.let_finish("report")

        self.trigger()
        self._wait_until_idle()
        return self._deployment.events()[earlier:]

    def wait_for_failure(self, error: str) -> None:
        """Restarts the application if the snippet is meant to pass the error on. `error` is a regular expression."""
        if self._job.propagates_errors:
            assert self.host.process.wait() == 1
            self.host.process.start()

        self._wait_until_idle()
        assert re.search(error, self.host.process.output()), "the failure is silent"

    def _wait_until_idle(self) -> None:
        self.host.wait_for_output(IDLE, times=self._triggers + 1)


def assert_runs_once_more(deployment: Deployment, scheduler: Scheduler, job: Job) -> None:
    """Also fails if the lock has leaked, or is marked done."""
    deployment.wait_until_free(job.lock)
    assert scheduler.run() == ONE_RUN
    assert scheduler.run() == []


def test_a_job_that_loses_its_lock_runs_again(side_by_side: SideBySide) -> None:
    def check(deployment: Deployment, job: Job) -> None:
        scheduler = Scheduler(deployment, job)
        scheduler.trigger()
        deployment.wait_for("a starts report")

        deployment.revoke_now(job.lock)
        scheduler.host.wait_for_loss()
        # A blocking step in Python ignores the loss.
        deployment.let_finish("report")
        scheduler.wait_for_failure(LOST)

        assert_runs_once_more(deployment, scheduler, job)

    side_by_side(check, JOBS)


def test_a_job_that_starts_in_an_outage_runs_afterward(side_by_side: SideBySide) -> None:
    def check(deployment: Deployment, job: Job) -> None:
        with deployment.server_down():
            scheduler = Scheduler(deployment, job)
            scheduler.trigger()
            scheduler.wait_for_failure(UNAVAILABLE)

        assert deployment.events() == []
        assert_runs_once_more(deployment, scheduler, job)

    side_by_side(check, JOBS)


def test_a_job_whose_lease_expires_in_an_outage_runs_again(side_by_side: SideBySide) -> None:
    def check(deployment: Deployment, job: Job) -> None:
        scheduler = Scheduler(deployment, job)
        scheduler.trigger()
        deployment.wait_for("a starts report")

        with deployment.outage():
            scheduler.host.wait_for_loss()
            deployment.let_finish("report")
            scheduler.wait_for_failure(LOST)

        assert_runs_once_more(deployment, scheduler, job)

    side_by_side(check, JOBS)


# A gap of 14 minutes fails the first case only if the trigger takes under a second. It fails the second on a busy machine too.
@pytest.mark.parametrize("seconds_late", [61, 140])
def test_a_late_run_does_not_cancel_the_next(side_by_side: SideBySide, seconds_late: int) -> None:
    def check(deployment: Deployment, job: Job) -> None:
        scheduler = Scheduler(deployment, job)

        # The previous run, on another host.
        schedule = [f"--every={PERIOD_SECONDS}", f"--started-at={PERIOD_SECONDS - seconds_late}"]
        run("raftlock", "once", job.lock, *schedule, "--", "true", env=deployment.env)

        assert scheduler.run() == ONE_RUN

    side_by_side(check, {name: job for name, job in JOBS.items() if job.is_periodic})
