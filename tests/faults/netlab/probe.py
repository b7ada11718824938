"""Measures when something succeeds, and the gaps in between."""

import asyncio
import itertools
import math
import time
from collections.abc import Awaitable, Callable, Sequence

from raftlock_harness.namespaces import Host


class Successes:
    """When successful calls began and completed. A background task makes the calls until `stop`."""

    def __init__(self) -> None:
        self.calls: list[tuple[float, float]] = []
        self._task = asyncio.create_task(self.run())

    async def run(self) -> None:
        raise NotImplementedError

    async def record(self, call: Awaitable[bool]) -> None:
        began = time.monotonic()
        if await call:
            self.calls.append((began, time.monotonic()))

    def stop(self) -> None:
        if self._task.done():
            self._task.result()
        self._task.cancel()

    def longest_gap(self, start: float, end: float) -> float:
        times = [start, *(completed for _, completed in self.calls if start < completed < end), end]
        return max(later - earlier for earlier, later in itertools.pairwise(times))

    def recovery(self, fault: float) -> float:
        """When the first call that began after the fault completed. Infinite if none has."""
        return min((completed for began, completed in self.calls if began > fault), default=math.inf)

    async def recovered(self, fault: float, limit: float) -> float:
        """Waits for the `recovery`, but no longer than `limit` seconds after the fault."""
        while math.isinf(self.recovery(fault)) and time.monotonic() < fault + limit:
            await asyncio.sleep(0.05)
        return self.recovery(fault)


class Probe(Successes):
    """Calls the servers in turn without waiting for earlier calls, so it sees what a perfect client would get."""

    def __init__(self, call: Callable[[Host], Awaitable[bool]], hosts: Sequence[Host], interval: float) -> None:
        self._call, self._hosts, self._interval = call, hosts, interval
        super().__init__()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as calls:
            for host in itertools.cycle(self._hosts):
                calls.create_task(self.record(self._call(host)))
                await asyncio.sleep(self._interval)


class Loop(Successes):
    """Makes one call after another, as an application does. Each call gets a new number."""

    def __init__(self, call: Callable[[int], Awaitable[bool]], pause: float) -> None:
        self._call, self._pause = call, pause
        super().__init__()

    async def run(self) -> None:
        for number in itertools.count():
            await self.record(self._call(number))
            await asyncio.sleep(self._pause)
