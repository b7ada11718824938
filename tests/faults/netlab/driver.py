"""A client process that speaks the protocol of tests/conformance/README.md."""

import asyncio
import collections
import itertools
import math
import time
from asyncio.subprocess import Process
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from raftlock_harness import WAIT_SECONDS
from raftlock_harness.namespaces import Host

from .case import Lab, Stuck

_numbers = itertools.count(1)


class Event(NamedTuple):
    kind: str
    detail: str
    at: float


class Driver:
    def __init__(self, lab: Lab, client: str, name: str, process: Process) -> None:
        #: Which client this is, such as `go`.
        self.client = client
        #: Unique among the processes of the case.
        self.name = name
        self._process = process
        self._transcript = (lab.network.logs / f"{name}.log").open("a", buffering=1)
        self._events: dict[str, asyncio.Queue[Event]] = collections.defaultdict(asyncio.Queue)
        self._reader = asyncio.create_task(self._read())

    @classmethod
    async def start(cls, lab: Lab, client: str, host: Host, env: Mapping[str, str]) -> "Driver":
        name, command = f"{client}-{next(_numbers)}", (lab.programs.clients | lab.programs.previous_clients)[client]
        # A JVM that starts would otherwise starve the servers, which have machines of their own in production.
        driver = cls(lab, client, name, await lab.network.spawn(host, name, ["nice", "-n5", *command], env, piped=True))
        await driver.expect("-", "ready")
        return driver

    @classmethod
    async def start_each(cls, lab: Lab, clients: Iterable[str], host: Host, env: Mapping[str, str]) -> list["Driver"]:
        """Starts one process per client, and has each acquire a lock, so that its code is loaded and it is connected."""
        drivers = [await cls.start(lab, client, host, env) for client in clients]
        for driver in drivers:
            deadline = time.monotonic() + WAIT_SECONDS
            for number in itertools.count():
                if await driver.acquires(f"warm-up-{number}", "wait=30000"):
                    break
                if time.monotonic() > deadline:
                    raise Stuck(f"{driver.name} acquired no lock in {WAIT_SECONDS:.0f} s")
                await asyncio.sleep(0.5)
        return drivers

    def send(self, task: str, command: str) -> None:
        self._log(f"> {task} {command}")
        if self._process.stdin and not self._process.stdin.is_closing():
            self._process.stdin.write(f"{task} {command}\n".encode())

    async def next(self, task: str, limit: float = WAIT_SECONDS) -> Event:
        """The next line about the task. Its kind is `nothing` if none comes in time."""
        try:
            async with asyncio.timeout(limit):
                return await self._events[task].get()
        except TimeoutError:
            return Event("nothing", f"for {limit:.0f} s", math.inf)

    async def expect(self, task: str, kind: str) -> Event:
        event = await self.next(task)
        if event.kind != kind:
            raise Stuck(f"{self.name} reported `{event.kind} {event.detail}` for {task}, expected `{kind}`")
        return event

    def drain(self, task: str) -> list[Event]:
        """The unread lines about the task. Does not wait for more."""
        events = self._events[task]
        return [events.get_nowait() for _ in range(events.qsize())]

    async def acquires(self, task: str, options: str) -> bool:
        """Acquires a free lock, and releases it in the background."""
        self.send(task, f"lock {self.name}/{task} {options}".strip())
        is_held = (await self.next(task)).kind == "held"
        if is_held:
            self.send(task, "release")
        return is_held

    async def kill(self) -> None:
        if self._process.returncode is None:
            self._process.kill()
        await self._process.wait()

    async def _read(self) -> None:
        assert self._process.stdout
        async for raw in self._process.stdout:
            line = raw.decode().strip()
            self._log(f"< {line}")
            task, kind, detail, *_ = [*line.split(" ", 2), "", ""]
            self._events[task].put_nowait(Event(kind, detail, time.monotonic()))

    def _log(self, line: str) -> None:
        # The time of day in UTC, as in the logs of the servers.
        now = time.time()
        self._transcript.write(f"{time.strftime('%H:%M:%S', time.gmtime(now))}.{int(now % 1 * 1000):03} {line}\n")
