"""The work of the Python applications. deployment.py describes steps."""

import asyncio
import ctypes
import fcntl
import json
import os
import time
from pathlib import Path

POLL_SECONDS = 0.02


def run(step: str) -> None:
    # The kernel holds this lock until the step ends or its process dies, so it reveals an overlap even with a run that is later killed.
    with Path(f"running-{step}").open("a") as running:
        verb = "overlaps" if is_running(step) else "starts"
        fcntl.flock(running, fcntl.LOCK_SH)
        fault = injected_fault(step)
        record(f"{verb} {step}")

        if fault == "sleep":
            time.sleep(3600)
        if fault == "deadlock":
            deadlock_in_c()

        while not may_finish(step):
            time.sleep(POLL_SECONDS)
        if fault == "error":
            raise RuntimeError(f"{step} failed")
        record(f"ends {step}")


async def run_async(step: str) -> None:
    record(f"starts {step}")
    while not may_finish(step):
        await asyncio.sleep(POLL_SECONDS)
    record(f"ends {step}")


def record(event: str) -> None:
    with Path("events").open("a") as events:
        events.write(f"{os.environ['HOST']} {event}\n")


def may_finish(step: str) -> bool:
    return Path(f"finish-{step}").exists()


def seconds(name: str, shipped: float | None) -> float | None:
    """A time that the test may have shortened."""
    times: dict[str, float] = json.loads(os.environ.get("TIMES", "{}"))
    return times.get(name, shipped)


def is_running(step: str) -> bool:
    # Without the first lock, concurrent callers could mistake each other for the step.
    with Path("probing").open("a") as probing, Path(f"running-{step}").open("a") as running:
        fcntl.flock(probing, fcntl.LOCK_EX)
        try:
            fcntl.flock(running, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        return False


def injected_fault(step: str) -> str | None:
    try:
        return Path(f"fault-{step}").read_text()
    except FileNotFoundError:
        return None


def deadlock_in_c() -> None:
    """Holds the GIL, so neither another Python thread nor a signal handler can run."""
    mutex = ctypes.create_string_buffer(64)
    for _ in range(2):
        ctypes.PyDLL(None).pthread_mutex_lock(mutex)
