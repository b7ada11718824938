"""The rows and columns of `benches/compare fleet`: many connections with one caller each, and latency on a cloud network."""

import contextlib
import os
import signal
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from . import builds, clusters, loads
from .builds import Version
from .clusters import Cluster
from .loads import Figures
from .processes import ERRORS, Failure, log
from .systems import MEMORY, Load, OtherClient, RustClient, System

#: Pairs per second, by the number of connections.
FEW, MANY = CONNECTIONS = ("connections:256", "connections:4096")
#: Median acquire latency in ms, by pairs per second.
IDLE, LOADED = LATENCIES = ("latency:0", "latency:2000")
#: The cells that guard against regressions on one connection.
RUST_PAIRS, PYTHON_PAIRS = ("pairs:256", "pairs:1"), "pairs:64"
#: Bytes per connection.
CONNECTION_MEMORY = "connection-memory"
CELLS = (*CONNECTIONS, *LATENCIES, *RUST_PAIRS, PYTHON_PAIRS, MEMORY, CONNECTION_MEMORY)

#: RaftLock's APIs, which are the names of their rows with default settings.
APIS = ("stream", "json")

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
#: Seconds of load for a JIT compiler after a restart.
REWARM_SECS = 10


class Fleet(System):
    """A new cluster in each turn, and a connection for each caller."""

    def __init__(self, name: str, cells: Sequence[str], cluster: Callable[[], Cluster]) -> None:
        super().__init__(name, cells)
        self.cluster = cluster

    def build(self) -> None:
        builds.peer_load()

    @contextlib.contextmanager
    def turn(self) -> Iterator[Load]:
        with self.cluster() as cluster:
            self.version = cluster.version()
            os.sync()
            yield partial(self.load, cluster)

    def load(self, cluster: Cluster, workload: str, count: int, seconds: float) -> Figures:
        try:
            return self.measure(cluster, count, seconds)
        except Failure as failure:
            raise Failure(f"{failure}; the servers' log ends with: {cluster.log_tail()}") from None

    def measure(self, cluster: Cluster, count: int, seconds: float) -> Figures:
        return loads.on_own_connections(cluster, "pairs", count, seconds)


class PausedFleet(Fleet):
    """One cluster, which is paused between its turns to keep its compiled code. It is replaced after a failure."""

    warm_secs = 25
    warm_up = (("connections", 256, 0.7), ("connections", 4096, 0.2))

    def __init__(self, name: str, cells: Sequence[str], cluster: Callable[[], Cluster]) -> None:
        super().__init__(name, cells, cluster)
        self.paused: Cluster | None = None
        self.has_failed = False

    @contextlib.contextmanager
    def turn(self) -> Iterator[Load]:
        cluster = self.resume()
        try:
            os.sync()
            yield partial(self.load, cluster)
        finally:
            cluster.send_signal(signal.SIGSTOP)

    def resume(self) -> Cluster:
        previous = self.paused
        if previous:
            previous.send_signal(signal.SIGCONT)
            if not self.has_failed and previous.is_serving():
                return previous
            log(f"restarting {self.name}, whose log ends with: {previous.log_tail()}")
            self.kept.close()
        cluster = self.paused = self.kept.enter_context(self.cluster())
        self.version, self.has_failed = cluster.version(), False
        if previous and self.is_warm:
            self.measure(cluster, 256, REWARM_SECS)
        return cluster

    def measure(self, cluster: Cluster, count: int, seconds: float) -> Figures:
        try:
            return super().measure(cluster, count, seconds)
        except ERRORS:
            self.has_failed = True
            raise


class Delayed(Fleet):
    """A cluster on the cloud network."""

    def __init__(self, name: str, cluster: Callable[..., Cluster]) -> None:
        super().__init__(f"{name}-delayed", LATENCIES, partial(cluster, wrapper=SLOW_FSYNC, round_trip=ROUND_TRIP * SLOWDOWN))

    def measure(self, cluster: Cluster, count: int, seconds: float) -> Figures:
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
        def cluster(version: Version, threads: int | None = None) -> Callable[[], Cluster]:
            return partial(clusters.RaftLock, version.program, protocol=f"raftlock-{api}", threads=threads)

        yield from (Fleet(prefix + api, CONNECTIONS, cluster(version)) for prefix, version in versions.items())
        yield Fleet(f"{api}-2-threads", [FEW], cluster(current, threads=2))

    def python(version: Version) -> builds.Command:
        return [*builds.python(version), "threads"]

    return [
        Fleet("postgresql", [FEW], clusters.PostgreSQL),
        Fleet("waitaof", CONNECTIONS, clusters.WaitAof),
        Fleet("redlock", CONNECTIONS, clusters.Redlock),
        *raftlock("stream"),
        PausedFleet("zookeeper", CONNECTIONS, clusters.ZooKeeper),
        Fleet("etcd", CONNECTIONS, clusters.Etcd),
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
