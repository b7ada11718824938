"""The examples for web frameworks and schedulers do what they say."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
import raftlock
from raftlock_harness import Cluster, Rig, until


@pytest.fixture(autouse=True)
def examples(servers: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(Path(__file__).parent.parent / "examples"))


@pytest.mark.needs("fastapi")
def test_fastapi() -> None:
    import fastapi_service
    from fastapi.testclient import TestClient

    with TestClient(fastapi_service.app) as web:
        tokens = [web.post("/documents/7/save").json()["token"] for _ in range(2)]
        with raftlock.Client() as other, other.lock("document:7"):
            assert web.post("/documents/7/save").status_code == 409
    assert 0 < tokens[0] < tokens[1]


def django_status(document: int) -> int:
    from django.conf import settings
    from django.test import RequestFactory

    if not settings.configured:
        settings.configure()
    import django_view

    return int(django_view.save(RequestFactory().post("/"), document).status_code)


def test_django() -> None:
    assert django_status(8) == 200
    with raftlock.Client() as other, other.lock("document:8"):
        assert django_status(8) == 409


def test_django_in_an_outage(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    with raftlock.Client(f"127.0.0.1:{rig.port()}", connect_timeout=0.1) as unreachable:
        monkeypatch.setattr("django_view.locks", unreachable)
        assert django_status(8) == 503


def test_django_after_a_lost_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    locks = MagicMock()
    locks.lock().__enter__().token = 1
    locks.lock().__exit__.side_effect = raftlock.LockLost("lost", cause="revoked")
    monkeypatch.setattr("django_view.locks", locks)
    assert django_status(8) == 503


def test_celery(monkeypatch: pytest.MonkeyPatch) -> None:
    import celery_jobs

    # Otherwise the two reports could belong to different days.
    now = datetime.now(UTC)
    monkeypatch.setattr(celery_jobs, "datetime", SimpleNamespace(now=lambda zone: now))

    celery_jobs.app.conf.task_always_eager = True
    assert celery_jobs.send_invoices.delay().get() == "sent"
    with raftlock.Client() as other, other.lock("invoices"):
        assert celery_jobs.send_invoices.delay().get() == "skipped"

    assert [celery_jobs.daily_report.delay().get() for _ in range(2)] == [True, False]
    assert celery_jobs.locks.get("daily").holders[0].done, "the lock name does not depend on the date"


def test_apscheduler() -> None:
    import apscheduler_jobs

    ran_here: list[Any] = []
    scheduler = apscheduler_jobs.scheduler
    scheduler.add_listener(lambda event: ran_here.append(getattr(event, "retval", None)), 2**12)  # EVENT_JOB_EXECUTED
    assert scheduler.running
    for times in (1, 2):
        scheduler.get_jobs()[0].modify(next_run_time=datetime.now().astimezone(), misfire_grace_time=None)
        until("the job has run", lambda times=times: len(ran_here) == times)  # type: ignore[misc]
    scheduler.shutdown()
    assert ran_here == [True, False]
