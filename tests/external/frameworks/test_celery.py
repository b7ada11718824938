"""The Celery example on prefork workers, whose client is created before they fork."""

import signal
from collections.abc import Iterator

import pytest
from celery import Celery
from deployment import Deployment, Host

INVOICES, REPORT = "celery_jobs.send_invoices", "celery_jobs.daily_report"


@pytest.fixture
def producer(broker: str) -> Iterator[Celery]:
    with Celery(broker=broker) as app:
        yield app


def start_worker(deployment: Deployment, name: str) -> Host:
    """Each worker has two processes, and its own queue, so that a test chooses where a task runs."""
    options = f"--hostname={name} --queues={name} --pool=prefork --concurrency=2 --loglevel=info --without-mingle --without-gossip"
    return deployment.start(name, "python", f"celery --app=celery_jobs worker {options}")


def test_a_backlog_of_daily_reports_runs_once(deployment: Deployment, producer: Celery) -> None:
    for queue in "ab" * 3:
        producer.send_task(REPORT, queue=queue)
    workers = [start_worker(deployment, name) for name in "ab"]

    deployment.wait_for_waiters("daily", 3)
    deployment.let_finish("report")
    for worker in workers:
        worker.wait_for_output("succeeded in", times=3)

    assert deployment.events() in (["a starts report", "a ends report"], ["b starts report", "b ends report"])


def test_a_warm_shutdown_lets_the_task_finish_and_hand_over(deployment: Deployment, producer: Celery) -> None:
    a, b = (start_worker(deployment, name) for name in "ab")
    producer.send_task(INVOICES, queue="a")
    deployment.wait_for("a starts invoices")
    a.process.send_signal(signal.SIGTERM)
    a.wait_for_output("Warm shutdown")

    producer.send_task(INVOICES, queue="b")
    deployment.wait_for_waiters("invoices", 1)
    deployment.let_finish("invoices")
    assert a.process.wait() == 0
    b.wait_for_output("succeeded in")

    assert deployment.events() == ["a starts invoices", "a ends invoices", "b starts invoices", "b ends invoices"]
    assert not deployment.holders("invoices")


def test_a_report_that_overruns_its_soft_time_limit_is_released_and_runs_again(deployment: Deployment, producer: Celery) -> None:
    worker = start_worker(deployment, "a")
    task = producer.send_task(REPORT, queue="a")
    deployment.wait_for("a starts report")

    # The signal of a soft time limit. On a busy machine, a real limit could expire before the work starts.
    producer.control.revoke(task.id, terminate=True, signal="SIGUSR1")
    worker.wait_for_output("raised unexpected: SoftTimeLimitExceeded")
    assert not deployment.holders("daily")

    deployment.let_finish("report")
    producer.send_task(REPORT, queue="a")
    worker.wait_for_output("succeeded in")
    assert deployment.events() == ["a starts report", "a starts report", "a ends report"]
