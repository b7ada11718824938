"""`benches/compare workloads`: measures RaftLock's latency, failover and memory."""

import json
from pathlib import Path
from typing import Any

from . import record
from .processes import WORK, log, output

#: The key of these results in results.json.
SUMMARY = "summary"
ROUNDS = 3


class Summary(record.Occasion):
    rounds: list[dict[str, Any]]


def bench(program: Path, *arguments: object) -> list[Any]:
    """The rows of one `raftlock bench`. Its servers keep their data in WORK, which is on a disk."""
    WORK.mkdir(parents=True, exist_ok=True)
    return [json.loads(line) for line in output(program, "bench", *arguments, "--json", cwd=WORK).splitlines()]


def one_round(program: Path) -> dict[str, Any]:
    sequential, loaded = bench(program, "pairs", "--clients=1,256", "--secs=2")
    return {
        "sequential": sequential,
        "loaded": loaded,
        "floor": bench(program, "floor", "--secs=2")[-1],
        "failover": bench(program, "failover", "--kills=7")[0],
        "transfer": bench(program, "transfer", "--kills=3")[0],
        "restart": bench(program, "restart", "--clients=1000000")[0],
        "held": bench(program, "held", "--clients=1000000", "--secs=1")[0],
        "connections": bench(program, "connections", "--clients=4000", "--secs=1")[0],
    }


def measure(program: Path, rounds: int, file: Path) -> None:
    """Replaces these results in `file`."""
    summary: Summary = {**record.occasion(), "rounds": []}
    for number in range(rounds):
        log(f"round {number + 1} of {rounds}")
        summary["rounds"].append(one_round(program))
        print(json.dumps(summary["rounds"][-1]), flush=True)
    record.save(file, summary, SUMMARY)
