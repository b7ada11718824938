"""`benches/compare regressions`: compares the server's throughput, failover time, watch delay and recovery memory with a release's."""

import re
import signal
import statistics
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from . import loads, paired, watches
from .clusters import RaftLock
from .markdown import rounded, table
from .page import spread
from .processes import HOST, kill, log, wait_for
from .systems import PAIRS
from .workloads import bench

KILLED, FROZEN = "Failover after a crash, ms", "Failover after a freeze, ms"
IDLE_WATCH, BUSY_WATCH = "Watch delay on an idle follower, ms", "Watch delay on a busy follower, ms"
CATCH_UP, REPLAY = "Peak memory while catching up, MiB", "Peak memory while replaying, MiB"
#: The highest acceptable ratio to the release.
LIMITS = {KILLED: 1.1, FROZEN: 1.1, IDLE_WATCH: 1.1, BUSY_WATCH: 1.1, CATCH_UP: 1.5, REPLAY: 1.5}

#: The default `--snapshot-log-bytes`, and so about the most that a server has to apply at once.
LOG_BYTES = 64 << 20
#: Election timeouts are random, so each round takes the median of several failovers.
FAILOVERS = 7

Figures = Iterator[tuple[str, float]]


def failover(program: Path) -> Figures:
    yield KILLED, bench(program, "failover", f"--kills={FAILOVERS}")[0]["p50_us"] / 1000
    with RaftLock(program) as cluster:
        yield FROZEN, statistics.median(freeze_leader(cluster) for _ in range(FAILOVERS)) * 1000


def freeze_leader(cluster: RaftLock) -> float:
    """Returns the seconds until another server is the leader and ready."""
    frozen = cluster.leader()
    process = cluster.processes[cluster.ports.index(frozen)]
    process.send_signal(signal.SIGSTOP)
    began = time.monotonic()

    def has_new_leader() -> bool:
        statuses = (cluster.status(port) for port in cluster.ports if port != frozen)
        return any(status.get("ready") and status["node"]["role"] == "leader" for status in statuses)

    wait_for("a new leader", has_new_leader)
    seconds = time.monotonic() - began
    process.send_signal(signal.SIGCONT)
    wait_for("the old leader to follow", lambda: (status := cluster.status(frozen)).get("ready") and status["node"]["role"] != "leader")
    return seconds


def watch_delay(program: Path) -> Figures:
    with RaftLock(program) as cluster:
        loads.warm_servers(cluster)
        yield IDLE_WATCH, watches.median_delay(cluster, "idle/") * 1000
        yield BUSY_WATCH, watches.median_delay_under_load(cluster, "busy/") * 1000


def recovery_memory(program: Path) -> Figures:
    """Restarts a follower twice. It first has to get the whole log from the leader, and then replays that log from its own disk."""
    cluster = RaftLock(program)
    cluster.environment["RAFTLOCK_SNAPSHOT_LOG_BYTES"] = "1GiB"
    with cluster:
        leader, follower = cluster.leader(), cluster.follower()
        process = cluster.processes[cluster.ports.index(follower)]
        kill(process)
        log_file = cluster.directory / f"n{cluster.ports.index(leader)}/raft.db"
        while log_file.stat().st_size < LOG_BYTES:
            bench(program, "pairs", "--clients=1024", "--secs=1", f"--endpoints={HOST}:{leader}")
        last = int(cluster.status(leader)["appliedIndex"])
        for name in (CATCH_UP, REPLAY):
            assert isinstance(process.args, list)
            cluster.spawn(*process.args, env=cluster.environment)
            process = cluster.processes[-1]
            wait_for("the follower to apply the log", lambda: int(cluster.status(follower).get("appliedIndex", 0)) >= last)
            (kilobytes,) = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text())
            yield name, int(kilobytes) / 1024
            kill(process)


def run(current: Path, released: Path, rounds: int) -> bool:
    """Prints the medians and ranges of interleaved rounds. Returns whether every ratio is within its limit."""
    values: dict[tuple[str, Path], list[float]] = defaultdict(list)
    for number in range(rounds):
        for measure in (failover, watch_delay, recovery_memory):
            for program in (current, released) if number % 2 else (released, current):
                for name, value in measure(program):
                    log(f"round {number + 1}, {program}: {name}: {rounded(value)}")
                    values[name, program].append(value)
    rows, missed = [], False
    for name, limit in LIMITS.items():
        sides = [values[name, current], values[name, released]]
        ratio = statistics.median(sides[0]) / statistics.median(sides[1])
        is_met = ratio <= limit
        missed |= not is_met
        rows.append([name, *map(spread, sides), f"{ratio:.2f}×", f"{limit}×: {'met' if is_met else '**missed**'}"])
    print(table(["", "current", "released", "ratio", "limit"], rows), end="\n\n")
    return paired.run(current, released, PAIRS, rounds) and not missed
