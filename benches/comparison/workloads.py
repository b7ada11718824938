"""The row for RaftLock's latency, failover and memory, which `raftlock bench` measures on servers of its own."""

import contextlib
import json
from pathlib import Path
from typing import Any

from .loads import Figures
from .processes import WORK, output
from .systems import Load, System

#: For each cell, the field that is its value, and the arguments of `raftlock bench`.
CELLS = {
    "fsync:3": ("p50_us", "floor", "--secs=1"),
    "latency:1": ("p50_us", "pairs", "--clients=1", "--secs=2"),
    "latency:256": ("p50_us", "pairs", "--clients=256", "--secs=2"),
    "failover:5": ("p50_us", "failover", "--kills=5"),
    "transfer:3": ("p50_us", "transfer", "--kills=3"),
    "restart:1000000": ("p50_us", "restart", "--clients=1000000"),
    "lock-memory:1000000": ("rss_bytes_per_lock", "held", "--clients=1000000", "--secs=1"),
    "connection-memory:4000": ("rss_bytes_per_connection", "connections", "--clients=4000", "--secs=1"),
}


class Workloads(System):
    def __init__(self, program: Path) -> None:
        super().__init__("workloads", list(CELLS), [])
        self.program = program

    def turn(self) -> contextlib.AbstractContextManager[Load]:
        return contextlib.nullcontext(self.load)

    def load(self, workload: str, count: int, seconds: float) -> Figures:
        field, *arguments = CELLS[f"{workload}:{count}"]
        # The first row of `floor` has only one writer.
        row = bench(self.program, *arguments)[-1 if workload == "fsync" else 0]
        return {"value": row[field], "p99_us": row["p99_us"]}


def bench(program: Path, *arguments: object) -> list[Any]:
    """The rows of one `raftlock bench`. Its servers keep their data in WORK, which is on a disk."""
    WORK.mkdir(parents=True, exist_ok=True)
    return [json.loads(line) for line in output(program, "bench", *arguments, "--json", cwd=WORK).splitlines()]
