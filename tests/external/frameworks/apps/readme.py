"""The Python README's snippets: `first`, `once`, `every` or `lead`. projects.py inserts them, and deployment.py describes steps."""

import sys
import time
from pathlib import Path

import raftlock
import steps

client = raftlock.Client()
mode = sys.argv[1]


def first() -> None:
    """The first example, which creates its own client."""
    # README: client = raftlock.Client("127.0.0.1:50051")


def run_jobs() -> None:
    """One snippet has both `once` and `every`. The mode selects the job that has work to do."""
    # README: from datetime import timedelta


def lead() -> None:
    """Never returns, because there are always jobs."""
    # README: def schedule(guard):


def on_each_trigger() -> None:
    trigger = Path("trigger")
    while True:
        print("waits for a trigger")
        while not trigger.exists():
            time.sleep(steps.POLL_SECONDS)
        trigger.unlink()

        run_jobs()


def send_report() -> None:
    if mode == "once":
        steps.run("report")


def sync() -> None:
    if mode == "every":
        steps.run("report")


def jobs() -> bool:
    return True


def run_next_job(token: int) -> None:
    print(f"works with token {token}")
    time.sleep(0.5)


{"first": first, "once": on_each_trigger, "every": on_each_trigger, "lead": lead}[mode]()
