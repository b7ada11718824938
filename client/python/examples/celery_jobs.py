"""
Celery: a task that runs on one worker at a time, and a task that runs once a day. Set RAFTLOCK_ENDPOINTS to your servers.

Neither task waits for its lock, so a hung run occupies only one process. `time_limit` terminates that process, which frees the lock.
It does not stop subprocesses, so give them a shorter limit.
Use the default pool, prefork: a thread pool ignores the limit. Do not add `max_hold`, which frees the lock while the task keeps running.
"""

import logging
from datetime import UTC, datetime, timedelta

import raftlock
from celery import Celery

app = Celery("jobs")
locks = raftlock.Client()  # safe to create before the workers fork
log = logging.getLogger(__name__)


@app.task(time_limit=600)
def send_invoices() -> str:
    """Skip this run if the lock is unavailable. Do that only if a schedule soon starts another run. Otherwise retry, as below."""
    try:
        with locks.lock("invoices", wait=0):
            return "sent"
    except (raftlock.NotAcquired, raftlock.Unavailable) as error:
        log.warning("skipped the invoices: %s", error)
        return "skipped"


# Retry for longer than the time limit, so that another scheduler's copy takes over if the holder hangs or fails.
@app.task(
    time_limit=600,
    autoretry_for=(raftlock.NotAcquired, raftlock.Unavailable),
    dont_autoretry_for=(raftlock.MayRunAgain,),
    default_retry_delay=60,
    max_retries=60,
)
def daily_report() -> bool:
    """Return whether the report ran on this worker. Several schedulers may enqueue this task, each at 02:00 UTC."""
    # With its scheduled time, a run that was queued or retried for hours does not cancel the next day's.
    latest = datetime.now(UTC) + timedelta(minutes=10)  # the scheduler's clock may be ahead of this worker's
    scheduled = latest.replace(hour=2, minute=0, second=0, microsecond=0)
    if scheduled > latest:
        scheduled -= timedelta(days=1)

    return locks.every("daily", lambda guard: print("the report"), period=timedelta(days=1), started_at=scheduled, wait=0)
