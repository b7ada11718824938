"""`benches/compare --against`: compares two server binaries in many short turns, so that drift in the machine's speed affects both alike.

Three warm clusters take turns in random order: the candidate, the baseline, and a second baseline as the A/A control. The idle clusters
are paused, so their timers fire in the next turn's lead-in. A p99 therefore omits most periodic work.
"""

import contextlib
import os
import random
import signal
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from . import loads
from .clusters import RaftLock
from .markdown import rounded, table
from .processes import HOST, CpuMeter, Failure, log
from .systems import BUSY, FEW, LEADER_CHANGED, MANY, ONE, checking_leader
from .targets import LEVEL
from .workloads import bench

#: The duration of a turn in each cell, which allows about ten pairs per caller or more.
TURN_SECS = {ONE: 0.2, BUSY: 1, FEW: 0.3, MANY: 3}
#: Clusters that run the same binary can differ in speed, so each round starts new ones. The intervals omit that variation, but the
#: control shows it.
ROUNDS, ROUND_SECS = 4, 30
#: Long enough that a pause causes no election.
TIMEOUTS = {"RAFTLOCK_ELECTION_MIN": "10m", "RAFTLOCK_ELECTION_MAX": "20m"}
#: A paused leader counts as starved, and transfers leadership if it notices that before a follower does. Such a turn is repeated.
TURN_ATTEMPTS = 3
RESAMPLES = 400


@dataclass(frozen=True)
class Turn:
    rate: float
    server_us: float
    #: Only with one caller.
    latencies_us: Sequence[int] = ()


Statistic = Callable[[Sequence[Turn]], float]


def rate(turns: Sequence[Turn]) -> float:
    return statistics.geometric_mean(turn.rate for turn in turns)


def cpu_time(turns: Sequence[Turn]) -> float:
    return statistics.geometric_mean(turn.server_us for turn in turns)


def p99(turns: Sequence[Turn]) -> float:
    latencies = sorted(latency for turn in turns for latency in turn.latencies_us)
    return latencies[len(latencies) * 99 // 100]


def ratio(statistic: Statistic, ours: Sequence[Turn], theirs: Sequence[Turn]) -> tuple[float, float, float]:
    """The ratio and its 95% bootstrap interval. Turns with the same index are resampled together."""
    generator, indexes = random.Random(0), range(len(ours))

    def of(chosen: Sequence[int]) -> float:
        return statistic([ours[index] for index in chosen]) / statistic([theirs[index] for index in chosen])

    low, *_, high = statistics.quantiles([of(generator.choices(indexes, k=len(indexes))) for _ in range(RESAMPLES)], n=40)
    return of(indexes), low, high


@contextlib.contextmanager
def paused_cluster(program: Path) -> Iterator[RaftLock]:
    cluster = RaftLock(program)
    cluster.environment |= TIMEOUTS
    with cluster:
        loads.warm_servers(cluster)
        cluster.send_signal(signal.SIGSTOP)
        yield cluster


def take_turn(cluster: RaftLock, cell: str, client: Path) -> Turn:
    cluster.send_signal(signal.SIGCONT)
    for attempt in range(1, TURN_ATTEMPTS + 1):
        try:
            with checking_leader(cluster):
                turn = run_load(cluster, cell, client)
            break
        except Failure as failure:
            if LEADER_CHANGED not in str(failure) or attempt == TURN_ATTEMPTS:
                raise
            log(f"{LEADER_CHANGED}, so the turn is repeated")
    cluster.send_signal(signal.SIGSTOP)
    return turn


def run_load(cluster: RaftLock, cell: str, client: Path) -> Turn:
    callers, seconds = int(cell.split(":")[1]), TURN_SECS[cell]
    if cell == BUSY:
        # The generator in C cannot share a connection among callers.
        meter = CpuMeter(cluster.pids())
        (row,) = bench(client, "pairs", f"--clients={callers}", f"--secs={seconds}", f"--endpoints={HOST}:{cluster.leader()}")
        return Turn(row["per_s"], meter.seconds() / row["ops"] * 1e6)

    figures, latencies = loads.generate(cluster, "pairs", callers, seconds, callers, cluster.targets())
    return Turn(figures["value"], figures["server_us"], sorted(latencies))


def measure(programs: Sequence[Path], cell: str, rounds: int, seconds: float) -> list[list[Turn]]:
    """Returns the turns of each program."""
    sides: list[list[Turn]] = [[] for _ in programs]
    order = list(range(len(programs)))
    for number in range(rounds):
        log(f"{cell}: round {number + 1} of {rounds}")
        with contextlib.ExitStack() as stack:
            clusters = {side: stack.enter_context(paused_cluster(programs[side])) for side in order}
            os.sync()
            deadline = time.monotonic() + seconds
            while time.monotonic() < deadline or len(sides[0]) < 2:
                random.shuffle(order)
                for side in order:
                    sides[side].append(take_turn(clusters[side], cell, programs[0]))
    return sides


def run(candidate: Path, baseline: Path, cells: Sequence[str], rounds: int = ROUNDS, seconds: float = ROUND_SECS) -> bool:
    """Prints the ratios to the baseline. Returns whether the candidate's throughput is acceptable in every cell."""
    rows, is_level = [], True
    for cell in cells:
        ours, theirs, control = measure([candidate, baseline, baseline], cell, rounds, seconds)
        is_level &= rate(ours) >= LEVEL * rate(theirs)
        titles = {"pairs per second": rate, "server CPU time per pair, µs": cpu_time} | ({"p99, µs": p99} if cell == ONE else {})
        for title, statistic in titles.items():
            ratios = ("{:.3f} ({:.3f} to {:.3f})".format(*ratio(statistic, side, theirs)) for side in (ours, control))
            rows.append([cell, str(len(ours)), title, rounded(statistic(ours)), rounded(statistic(theirs)), *ratios])
    print(table(["cell", "turns", "", "candidate", "baseline", "ratio (95% interval)", "A/A control"], rows), flush=True)
    if not is_level:
        log(f"the candidate's throughput is below {LEVEL:.0%} of the baseline's")
    return is_level
