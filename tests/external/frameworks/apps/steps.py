"""The work of the Python applications. deployment.py describes steps."""

import asyncio
import os
import time
from pathlib import Path

POLL_SECONDS = 0.02


def run(step: str) -> None:
    record(f"starts {step}")
    while not may_finish(step):
        time.sleep(POLL_SECONDS)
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
