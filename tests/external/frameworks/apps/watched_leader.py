"""The election guide's leader with a watchdog. projects.py inserts the recipe. The file `job` is a job that is waiting to run."""

import time
from pathlib import Path

import raftlock
import steps

client = raftlock.Client()


def wait_for_job(timeout: float) -> bool:
    if Path("job").exists():
        return True

    time.sleep(timeout)
    print(f"idle at {time.monotonic()}")
    return False


def run_next_job(token: int) -> None:
    Path("job").unlink()
    steps.run("job")


# The recipe
