"""APScheduler triggers the periodic job."""

from apscheduler.schedulers.blocking import BlockingScheduler
from periodic_report import TRIGGER_SECONDS, trigger

scheduler = BlockingScheduler(timezone="UTC")
scheduler.add_job(trigger, "interval", seconds=TRIGGER_SECONDS, misfire_grace_time=None)
scheduler.start()
