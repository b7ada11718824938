"""The Celery example in a project that has an unrelated task, a schedule for `--beat`, and a clock that the test sets."""

import time
from datetime import datetime, tzinfo
from importlib import import_module
from pathlib import Path
from typing import Any, Self

import steps

SCHEDULE_SECONDS = 0.5


class StoppedClock(datetime):
    """Shows the time in the file `clock`. Its timestamps are as far from the real time as from that time, so ages are correct."""

    @classmethod
    def now(cls, tz: tzinfo | None = None) -> Self:
        return cls.fromisoformat(Path("clock").read_text())

    def timestamp(self) -> float:
        return time.time() + (self - self.now()).total_seconds()


def send_mail() -> None:
    if steps.is_running("invoices"):
        steps.record("sends mail during invoices")


celery_jobs: Any = import_module("celery_jobs")
celery_jobs.datetime = StoppedClock

app = celery_jobs.app
app.add_periodic_task(SCHEDULE_SECONDS, celery_jobs.send_invoices.s())
app.add_periodic_task(SCHEDULE_SECONDS, app.task(send_mail).s())
