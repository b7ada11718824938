"""Times an operation in turns with a plain pair, and counts its commits."""

import contextlib
import itertools
import statistics
import time
from collections.abc import Iterator
from typing import TypedDict

from .interfaces import Interface

#: A measurement ends after SECS, but has between TURNS_MIN and TURNS_MAX turns. The first third of its turns is a warm-up.
SECS, TURNS_MIN, TURNS_MAX = 0.6, 6, 90

NAMES = (f"lock-{number:07}" for number in itertools.count())


class Cost(TypedDict):
    """Medians."""

    ms: float
    pair_ms: float
    #: None for etcd.
    commits: float | None


class Meter:
    def __init__(self, via: Interface) -> None:
        #: The interface that runs the plain pairs.
        self.baseline = via
        self.stage = via.stage
        self.times: list[float] = []
        self.pair_times: list[float] = []
        self.commits: list[float] = []

    def turns(self, at_most: int = TURNS_MAX) -> Iterator[str]:
        """Yields an unused lock name for each turn, in which the caller must use `timing` once."""
        deadline = time.monotonic() + SECS
        for turn in range(at_most):
            if turn >= TURNS_MIN and time.monotonic() > deadline:
                return
            # The first pair absorbs what the previous turn has left running.
            self.baseline.pair([next(NAMES)], {})
            began = time.perf_counter()
            self.baseline.pair([next(NAMES)], {})
            self.pair_times.append(time.perf_counter() - began)
            yield next(NAMES)

    @contextlib.contextmanager
    def timing(self, operations: int = 1) -> Iterator[None]:
        before, began = self.stage.commits(), time.perf_counter()
        yield
        self.times.append((time.perf_counter() - began) / operations)

        after = self.stage.commits()
        if before is not None and after is not None:
            self.commits.append((after - before) / operations)

    def cost(self) -> Cost:
        ms, pair_ms = (round(warm_median(times) * 1000, 3) for times in (self.times, self.pair_times))
        return {"ms": ms, "pair_ms": pair_ms, "commits": round(warm_median(self.commits), 1) if self.commits else None}


def warm_median(values: list[float]) -> float:
    return statistics.median(values[len(values) // 3 :])
