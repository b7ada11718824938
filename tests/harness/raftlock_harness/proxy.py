"""A TCP proxy on loopback that adds latency, and partitions a server from its peers. Linux only."""

import asyncio
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from .wait import WAIT_SECONDS

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]

#: How often a partitioned connection checks whether the partition has healed.
HEAL_POLL_SECONDS = 0.02


class Proxy:
    """Forwards any number of ports, on a thread of its own."""

    def __init__(self, round_trip_seconds: float = 0) -> None:
        self._delay = round_trip_seconds / 2
        #: The process ID and the peer port of the server that is partitioned.
        self._isolated: tuple[int, int] | None = None
        self._listeners: list[asyncio.Server] = []
        self._stop = asyncio.Event()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(WAIT_SECONDS)

    def listen_for(self, port: int) -> int:
        """Returns a new port that leads to `port`."""
        listen = asyncio.start_server(lambda *near: self._serve(near, port), "127.0.0.1", 0)
        self._listeners.append(asyncio.run_coroutine_threadsafe(listen, self._loop).result(WAIT_SECONDS))
        return int(self._listeners[-1].sockets[0].getsockname()[1])

    @contextmanager
    def isolate(self, pid: int, port: int) -> Iterator[None]:
        """Holds back all data on the connections that this process has opened, or that lead to this port."""
        self._isolated = pid, port
        try:
            yield
        finally:
            self._isolated = None

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._stop.wait())
            for listener in self._listeners:
                listener.close()

    async def _serve(self, near: Streams, port: int) -> None:
        source, proxy = near[1].get_extra_info("peername")[1], near[1].get_extra_info("sockname")[1]
        opened_by: dict[int, bool] = {}

        async def is_cut() -> bool:
            if self._isolated is None:
                return False
            pid, isolated_port = self._isolated
            if port != isolated_port and pid not in opened_by:
                opened_by[pid] = await asyncio.to_thread(has_opened, pid, source, proxy)
            return port == isolated_port or opened_by[pid]

        async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with suppress(OSError):
                while data := await reader.read(1 << 16):
                    while await is_cut():
                        await asyncio.sleep(HEAL_POLL_SECONDS)
                    self._loop.call_later(self._delay, write_if_open, writer, data)
            await asyncio.sleep(self._delay)
            writer.close()

        with suppress(OSError, asyncio.CancelledError):
            far = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(forward(near[0], far[1]), forward(far[0], near[1]))
        near[1].close()


def write_if_open(writer: asyncio.StreamWriter, data: bytes) -> None:
    if not writer.is_closing():
        writer.write(data)


def has_opened(pid: int, source: int, destination: int) -> bool:
    """Whether the process owns the connection between these ports. All servers have the same IP address."""
    files = set()
    for file in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):
            files.add(os.readlink(file))
    # The second and third columns are the local and the remote address, and the tenth is the inode.
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines())
    return any(
        row[1].endswith(f":{source:04X}") and row[2].endswith(f":{destination:04X}") and f"socket:[{row[9]}]" in files for row in rows
    )
