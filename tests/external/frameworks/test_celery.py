"""The Celery example on prefork workers, whose client is created before they fork."""

import re
import signal
from collections.abc import Iterator

import pytest
from celery import Celery
from deployment import Deployment, Host

INVOICES, REPORT = "celery_jobs.send_invoices", "celery_jobs.daily_report"

#: For a worker whose task is meant to hang. The lease must expire if the process is killed before it has released the lock.
SHORT_LIMIT, SHORT_TTL = 5, 5

#: The example's 60 retries then outlast a wait.
RETRY_DELAY = 1


@pytest.fixture(autouse=True)
def on_schedule(deployment: Deployment) -> None:
    set_clock(deployment, "02:00:00")


@pytest.fixture
def producer(broker: str) -> Iterator[Celery]:
    with Celery(broker=broker) as app:
        yield app


def set_clock(deployment: Deployment, time_of_day: str) -> None:
    deployment.write("clock", f"2030-01-01T{time_of_day}Z")


def start_worker(deployment: Deployment, name: str, options: str = "", **times: float) -> Host:
    """By default, each worker has its own queue, so that a test chooses where a task runs."""
    deployment.shorten(retry_delay=RETRY_DELAY, **times)
    common = f"--hostname={name} --pool=prefork --concurrency=2 --loglevel=info --without-mingle --without-gossip"
    return deployment.start(name, "python", f"celery --app=celery_service worker {common} {options or f'--queues={name}'}")


def results(worker: Host, count: int) -> list[str]:
    """Waits until this many tasks have succeeded, and returns their results."""

    def found() -> list[str]:
        return re.findall(r"succeeded in \S+: (.*)\n", worker.process.output())

    worker.process.wait_until(f"{count} tasks have succeeded", lambda: len(found()) >= count)
    return found()


@pytest.mark.usefixtures("broker")
def test_a_hung_task_blocks_no_other_task_and_a_later_run_takes_over(deployment: Deployment) -> None:
    deployment.let_finish("invoices")
    with deployment.fault("invoices", "deadlock"):
        worker = start_worker(deployment, "a", "--beat", time_limit=SHORT_LIMIT, ttl=SHORT_TTL)

        # The two tasks alternate in one queue, so a run that waited for the lock would take the last process before the third mail.
        three_mails = "\n".join(["a sends mail during invoices"] * 3)
        worker.process.wait_until("unrelated tasks run during one hang", lambda: three_mails in "\n".join(deployment.events()))

    deployment.wait_for("a ends invoices")
    assert "a overlaps invoices" not in deployment.events()
    assert f"Hard time limit ({SHORT_LIMIT}s) exceeded for {INVOICES}" in worker.process.output()
    assert re.search(r"skipped the invoices: .* held by \S+:\d+", worker.process.output()), "a skip names the holder"


def test_another_copy_finishes_a_report_whose_holder_hangs(deployment: Deployment, producer: Celery) -> None:
    a = start_worker(deployment, "a", time_limit=SHORT_LIMIT, ttl=SHORT_TTL)
    b = start_worker(deployment, "b")
    b.wait_for_output("ready.")
    with deployment.fault("report", "sleep"):
        producer.send_task(REPORT, queue="a")
        deployment.wait_for("a starts report")

    for _ in range(2):
        producer.send_task(REPORT, queue="b")
    b.wait_for_output("retry: Retry in", times=2)
    deployment.let_finish("report")

    assert sorted(results(b, 2)) == ["False", "True"]
    assert deployment.events() == ["a starts report", "b starts report", "b ends report"]
    assert f"Hard time limit ({SHORT_LIMIT}s) exceeded for {REPORT}" in a.process.output()


def test_another_copy_finishes_a_report_whose_holder_fails(deployment: Deployment, producer: Celery) -> None:
    worker = start_worker(deployment, "a")
    with deployment.fault("report", "error"):
        producer.send_task(REPORT, queue="a")
        deployment.wait_for("a starts report")

    for _ in range(2):
        producer.send_task(REPORT, queue="a")
    worker.wait_for_output("retry: Retry in", times=2)
    deployment.let_finish("report")

    assert sorted(results(worker, 2)) == ["False", "True"]
    assert deployment.events() == ["a starts report", "a starts report", "a ends report"]
    assert "RuntimeError('report failed')" in worker.process.output()


def test_an_outage_skips_the_invoices_and_delays_the_report(deployment: Deployment, producer: Celery) -> None:
    deployment.let_finish("report")
    worker = start_worker(deployment, "a")
    with deployment.outage():
        producer.send_task(INVOICES, queue="a")
        producer.send_task(REPORT, queue="a")
        worker.wait_for_output("skipped the invoices")
        worker.wait_for_output(f"retry: Retry in {RETRY_DELAY}s: Unavailable")

    assert results(worker, 2) == ["'skipped'", "True"]
    assert deployment.events() == ["a starts report", "a ends report"]


@pytest.mark.parametrize(
    "copies",
    [
        pytest.param([("00:00:01", True), ("00:00:02", False), ("02:00:00", True)], id="yesterdays-run-just-after-midnight"),
        pytest.param([("01:59:59", True), ("02:00:00", False)], id="a-clock-one-second-slow"),
    ],
)
def test_each_days_report_runs_once(deployment: Deployment, producer: Celery, copies: list[tuple[str, bool]]) -> None:
    deployment.let_finish("report")
    worker = start_worker(deployment, "a")

    for count, (time_of_day, must_run) in enumerate(copies, start=1):
        set_clock(deployment, time_of_day)
        producer.send_task(REPORT, queue="a")
        assert results(worker, count)[-1] == str(must_run), f"the copy at {time_of_day}"


def test_a_backlog_of_daily_reports_runs_once(deployment: Deployment, producer: Celery) -> None:
    for queue in "ab" * 3:
        producer.send_task(REPORT, queue=queue)
    workers = [start_worker(deployment, name) for name in "ab"]

    for worker in workers:
        worker.wait_for_output("retry: Retry in", times=2)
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
    assert results(b, 1) == ["'skipped'"]
    deployment.let_finish("invoices")
    assert a.process.wait() == 0

    producer.send_task(INVOICES, queue="b")
    assert results(b, 2) == ["'skipped'", "'sent'"]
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
