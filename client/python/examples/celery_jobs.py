"""Celery: a task that runs on one worker at a time, and a task that runs once a day. Set RAFTLOCK_ENDPOINTS to your servers."""

from datetime import UTC, datetime, timedelta

import raftlock
from celery import Celery

app = Celery("jobs")
locks = raftlock.Client()  # safe to create before the workers fork


@app.task
@locks.lock("invoices")
def send_invoices() -> str:
    return "sent"


@app.task
def daily_report() -> bool:
    """Return whether the report ran on this worker. Several schedulers may enqueue this task, each at 02:00 UTC."""
    # With its scheduled time, a run that was queued or retried for hours does not cancel the next day's.
    scheduled = datetime.now(UTC).replace(hour=2, minute=0, second=0, microsecond=0)
    return locks.every("daily", lambda guard: print("the report"), period=timedelta(days=1), started_at=scheduled)
