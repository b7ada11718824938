"""The rows and columns of `benches/compare fleet`: many connections with one caller each, and latency on a cloud network."""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from . import builds, clusters, loads
from .builds import Version
from .clusters import Cluster
from .loads import Figures
from .systems import CONNECTIONS, FEW, MEMORY, Generated, OtherClient, RustClient, System, ZooKeeper, on_connections

#: Median acquire latency in ms, by pairs per second.
IDLE, LOADED = LATENCIES = ("latency:0", "latency:2000")
#: The cells that guard against regressions on one connection.
RUST_PAIRS, PYTHON_PAIRS = ("pairs:256", "pairs:1"), "pairs:64"
#: Bytes per connection.
CONNECTION_MEMORY = "connection-memory"
CELLS = (*CONNECTIONS, *LATENCIES, *RUST_PAIRS, PYTHON_PAIRS, MEMORY, CONNECTION_MEMORY)

#: The cloud network, in seconds. Timers are too coarse for such delays, so they are multiplied by SLOWDOWN, and the result is divided.
ROUND_TRIP, FSYNC, SLOWDOWN = 0.001, 0.0015, 20
#: strace delays the system call itself, so it also works for Go programs.
SLOW_FSYNC = (
    *("strace", "-f", "--seccomp-bpf", "-qq", "-o", "/dev/null", "-e", "trace=fsync,fdatasync"),
    *("-e", f"inject=fsync,fdatasync:delay_exit={round(FSYNC * SLOWDOWN * 1e6)}"),
)
#: Several times the pairs that are in flight on average.
OPEN_LOOP_CALLERS = 96
HELD_LOCKS, IDLE_CONNECTIONS = 200_000, 2_000


class Delayed(Generated):
    """A cluster on the cloud network."""

    def __init__(self, name: str, cluster: Callable[..., Cluster]) -> None:
        super().__init__(f"{name}-delayed", LATENCIES, partial(cluster, wrapper=SLOW_FSYNC, round_trip=ROUND_TRIP * SLOWDOWN))

    def load(self, cluster: Cluster, workload: str, count: int, seconds: float) -> Figures:
        if count:
            # Longer, because latency varies under load.
            run = loads.on_own_connections(cluster, f"latency:{count / SLOWDOWN}", OPEN_LOOP_CALLERS, 2 * seconds)
        else:
            run = loads.on_own_connections(cluster, "latency", 1, seconds * 2 / 3)
        return {"count": run["count"], "secs": run["secs"], "value": run["acquire_s"] * 1e3 / SLOWDOWN}


class OneConnection(RustClient):
    def __init__(self, name: str, server: Version) -> None:
        super().__init__(name, server)
        self.cells = [*RUST_PAIRS, MEMORY, CONNECTION_MEMORY]

    def measure_alone(self, cell: str, seconds: float) -> Figures:
        if cell == MEMORY:
            return {"value": loads.local_bench(self.program, "held", "rss_bytes_per_lock", HELD_LOCKS)}
        return {"value": loads.local_bench(self.program, "connections", "rss_bytes_per_connection", IDLE_CONNECTIONS)}


def catalog(current: Version, released: Version | None) -> list[System]:
    """All systems, with those that the targets compare next to each other, because the machine's speed drifts."""
    versions = {"": current} | ({"released-": released} if released else {})

    def raftlock(api: str) -> Iterator[System]:
        yield from (on_connections(prefix + api, version, api) for prefix, version in versions.items())
        yield on_connections(f"{api}-2-threads", current, api, threads=2)

    def python(version: Version) -> builds.Command:
        return [*builds.python(version), "threads"]

    return [
        Generated("postgresql", [FEW], clusters.PostgreSQL),
        Generated("waitaof", CONNECTIONS, clusters.WaitAof),
        Generated("redlock", CONNECTIONS, clusters.Redlock),
        *raftlock("stream"),
        ZooKeeper(CONNECTIONS),
        Generated("etcd", CONNECTIONS, clusters.Etcd),
        *raftlock("json"),
        Delayed("etcd", clusters.Etcd),
        *(Delayed(f"{prefix}stream", partial(clusters.RaftLock, version.program)) for prefix, version in versions.items()),
        Delayed("redlock", clusters.Redlock),
        *(OneConnection(f"{prefix}rust", version) for prefix, version in versions.items()),
        *(OtherClient(f"{prefix}python-threads", [PYTHON_PAIRS], each, partial(python, each)) for prefix, each in versions.items()),
    ]


def names() -> list[str]:
    placeholder = Version("", Path(), Path())
    return [system.name for system in catalog(placeholder, placeholder)]
