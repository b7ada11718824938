"""A service that imports the APScheduler example, triggers its job now, and handles SIGTERM as the README advises."""

import signal
import sys
import time
from datetime import UTC, datetime

from apscheduler.events import EVENT_JOB_EXECUTED
from apscheduler_jobs import scheduler

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
scheduler.add_listener(lambda event: print("ran here:", event.retval), EVENT_JOB_EXECUTED)
scheduler.get_jobs()[0].modify(next_run_time=datetime.now(UTC), misfire_grace_time=None)

try:
    while True:
        time.sleep(0.1)
finally:
    print("exiting")
