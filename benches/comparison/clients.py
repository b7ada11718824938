"""`benches/compare clients`: compares the setups and versions of the Go, Java and JavaScript clients in many short paired turns.

Our clients share one warm cluster. Each side keeps one client for all its turns in a cell, and the sides take turns in random order.
The cluster and ZooKeeper are not paused during each other's turns.
A client's two setups share a process. The baseline and Curator have their own, and the intervals omit the variation between processes.
"""

import contextlib
import os
import random
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from . import loads, paired, rounds
from .catalog import JSON_CLIENTS
from .clusters import RaftLock
from .markdown import rounded, table
from .processes import log
from .systems import BUSY, ONE, Library, System, checking_leader
from .targets import LEVEL, LISTED_SHARE

#: The turns of each side in a round, in seconds.
TURNS = {ONE: (0.2, 0.2), BUSY: (0.5,)}
ROUNDS = 20


@dataclass(frozen=True)
class Side:
    system: str
    starts_on_follower: bool = False

    def __str__(self) -> str:
        return f"{self.system} {'from a follower' if self.starts_on_follower else 'on the leader'}"


def comparisons(client: str) -> Iterator[tuple[Side, Side, float]]:
    """Two sides, and the lowest ratio of their rates that meets the target."""
    on_leader, from_follower = Side(client), Side(client, starts_on_follower=True)
    yield from_follower, on_leader, LISTED_SHARE
    yield on_leader, Side(f"released-{client}"), 1
    if client == "java":
        yield from_follower, Side("curator", starts_on_follower=True), 1


def sides(client: str) -> list[Side]:
    return list(dict.fromkeys(side for ours, theirs, _ in comparisons(client) for side in (ours, theirs)))


def libraries(systems: Sequence[System], clients: Sequence[str]) -> dict[str, Library]:
    names = {side.system for client in clients for side in sides(client)}
    return {system.name: system for system in systems if system.name in names and isinstance(system, Library)}


def measure(client: str, cell: str, libraries: Mapping[str, Library], round_count: int) -> dict[Side, list[paired.Turn]]:
    log(f"{client} {cell}")
    order, callers = sides(client), int(cell.split(":")[1])
    turns: dict[Side, list[paired.Turn]] = {side: [] for side in order}
    with contextlib.ExitStack() as stack:
        loaders = {}
        for side in order:
            library = libraries[side.system]
            cluster = stack.enter_context(library.servers())
            stack.enter_context(checking_leader(cluster))
            ports = cluster.followers_first() if side.starts_on_follower else cluster.targets()
            loaders[side] = stack.enter_context(loads.settled_client(library.running_driver(), cluster, ports, callers))
        os.sync()
        for seconds in TURNS[cell] * round_count:
            random.shuffle(order)
            for side in order:
                figures = loaders[side](seconds)
                turns[side].append(paired.Turn(figures["value"], figures["server_us"]))
    return turns


def run(program: Path, libraries: Mapping[str, Library], cells: Sequence[str], round_count: int, warm_factor: float) -> bool:
    """Prints the ratios. Returns whether each client's throughput is acceptable, relative to the baseline's."""
    rows, is_level = [], True
    with RaftLock(program) as cluster:
        loads.warm_servers(cluster, loads.WARM_PAIRS * warm_factor)
        for client in filter(libraries.__contains__, JSON_CLIENTS):
            with contextlib.ExitStack() as stack:
                for name in dict.fromkeys(side.system for side in sides(client)):
                    if name != "curator":
                        libraries[name].servers = lambda: contextlib.nullcontext(cluster)
                    stack.enter_context(libraries[name].kept)
                    rounds.prepare(libraries[name])
                for cell in cells:
                    turns = measure(client, cell, libraries, round_count)
                    for ours, theirs, target in comparisons(client):
                        ratio, low, high = paired.ratio(paired.rate, turns[ours], turns[theirs])
                        is_level &= ratio >= LEVEL or not theirs.system.startswith("released-")
                        rates = " : ".join(rounded(paired.rate(turns[side])) for side in (ours, theirs))
                        rows.append([cell, str(ours), str(theirs), rates, f"{ratio:.3f} ({low:.3f} to {high:.3f})", f"{target:g}"])
    print(table(["cell", "client", "against", "pairs per second", "ratio (95% interval)", "target"], rows), flush=True)
    if not is_level:
        log(f"a client's throughput is below {LEVEL:.0%} of the baseline's")
    return is_level
