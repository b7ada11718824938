"""Celery beat triggers the periodic job."""

from celery import Celery
from periodic_report import TRIGGER_SECONDS, trigger

app = Celery("timer")
app.add_periodic_task(TRIGGER_SECONDS, app.task(trigger).s())
