"""The periodic job of the Python timers."""

import os
import time

import raftlock
import steps

TRIGGER_SECONDS = 0.2

locks = raftlock.Client()


def trigger() -> None:
    triggered = now_ms()

    def report(guard: raftlock.Guard) -> None:
        print(f"triggered {triggered}, started {now_ms()}")
        steps.run("report")

    locks.every("report", report, period=int(os.environ["PERIOD_MS"]) / 1000)


def now_ms() -> int:
    return time.time_ns() // 1_000_000
