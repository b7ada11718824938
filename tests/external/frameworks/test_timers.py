"""A periodic job under schedulers that trigger it many times per period, like a daily job with an hourly trigger."""

import re
import time
from itertools import pairwise

import pytest
from deployment import Deployment, Host
from raftlock_harness import until

PERIOD_MS = 3000
MIN_GAP_MS = PERIOD_MS * 5 // 6

#: The client and the server each round their times to milliseconds.
ROUNDING_MS = 10

TIMERS = {
    "apscheduler": ("python", "apscheduler_timer"),
    "celery": ("python", "celery --app=celery_timer worker --beat --schedule=beat-{port} --concurrency=1 --without-mingle"),
    "go": ("go", "timer"),
    "javascript": ("javascript", "timer"),
    "java": ("java", "timer"),
}


def start_timer(deployment: Deployment, timer: str, name: str) -> Host:
    deployment.env["PERIOD_MS"] = str(PERIOD_MS)
    return deployment.start(name, *TIMERS[timer])


def runs(host: Host) -> list[tuple[int, int]]:
    """When each run was triggered and when it started, in milliseconds since the epoch."""
    return [(int(triggered), int(started)) for triggered, started in re.findall(r"triggered (\d+), started (\d+)\n", host.process.output())]


@pytest.mark.usefixtures("broker")
@pytest.mark.parametrize("timer", TIMERS)
def test_frequent_triggers_do_not_run_the_job_before_its_minimum_gap(deployment: Deployment, timer: str) -> None:
    deployment.let_finish("report")
    host = start_timer(deployment, timer, "a")
    host.process.wait_until("the job has run three times", lambda: len(runs(host)) >= 3)

    # From one run's trigger to the next run's start, which a busy machine can only lengthen.
    gaps = [started - triggered for (triggered, _), (_, started) in pairwise(runs(host))]
    assert min(gaps) >= MIN_GAP_MS - ROUNDING_MS


@pytest.mark.parametrize("timer", ["apscheduler", "go", "javascript", "java"])
def test_a_run_that_overruns_its_period_does_not_overlap_the_next(deployment: Deployment, timer: str) -> None:
    a = start_timer(deployment, timer, "a")
    deployment.wait_for("a starts report")
    [(_, started)] = runs(a)

    start_timer(deployment, timer, "b")
    until("the run has overrun, and others wait", lambda: time.time() * 1000 > started + PERIOD_MS and deployment.waiters("report"))
    assert deployment.events() == ["a starts report"]

    deployment.let_finish("report")
    until("the next run has ended", lambda: len(deployment.events()) >= 4)
    assert [event.split()[1] for event in deployment.events()[:4]] == ["starts", "ends", "starts", "ends"]
