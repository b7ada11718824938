"""The rows of the comparison, which are systems, and its columns, which are cells."""

import contextlib
import os
import signal
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from . import builds, clusters, loads
from .builds import Command, Version
from .clusters import Cluster
from .loads import Driver, Figures
from .processes import ERRORS, Failure, log

#: `WORKLOAD:CALLERS`. The heaviest is first, so that a new cluster's log has its steady size before the cells that depend on latency.
PAIRS = ("pairs:256", "pairs:64", "pairs:8", "pairs:1")
HOT = "hot:64"
THROUGHPUT = (*PAIRS, HOT)
#: Pairs per second with a connection for each caller.
FEW, MANY = CONNECTIONS = ("connections:256", "connections:4096")
#: Server cores for 1,000 renewals per second; bytes per lock; seconds to restart.
RENEW, MEMORY, RESTART = "renew", "memory", "restart"
CELLS = (*THROUGHPUT, *CONNECTIONS, RENEW, MEMORY, RESTART)

#: The systems and the cell that `benches/compare gateway` compares with etcd.
GATEWAY, SHARED_GATEWAY, RELEASED_GATEWAY, GATEWAY_CELL = "gateway", "gateway-shared", "released-gateway", "pairs:64"

#: How to build each client's load generator, and the seconds of load that its JIT compiler needs.
JSON_CLIENTS: dict[str, tuple[Callable[[Version], Command], float]] = {
    "go": (builds.go, 0),
    "java": (builds.java, 20),
    "javascript": (builds.javascript, 4),
}

#: Seconds of load for a JIT compiler after a restart.
REWARM_SECS = 10

#: Runs a workload with a number of callers for some seconds.
Load = Callable[[str, int, float], Figures]


def is_load(cell: str) -> bool:
    """Whether the cell is `WORKLOAD:COUNT`. Such cells share the cluster of a turn."""
    return ":" in cell


class System:
    """One row. Nothing of it uses CPU time outside its turns."""

    warm_secs = 0.0
    #: The share of the warm-up for each kind of load, so that the code for all of them is compiled.
    warm_up: Sequence[tuple[str, int, float]] = (
        ("pairs", 256, 0.3),
        ("pairs", 8, 0.1),
        ("hot", 64, 0.15),
        ("pairs", 1, 0.1),
        ("pairs", 64, 0.25),
    )
    is_warm = False

    def __init__(self, name: str, cells: Sequence[str]) -> None:
        self.name, self.cells, self.version = name, list(cells), ""
        #: The seconds that a cell needs for ten pairs per caller, if the usual time is too short.
        self.longer: dict[str, float] = {}
        #: The processes that outlive a turn, to keep their compiled code.
        self.kept = contextlib.ExitStack()

    def build(self) -> None:
        """Compiles what the system needs, before anything is measured."""

    def turn(self) -> contextlib.AbstractContextManager[Load]:
        """Starts or resumes the servers."""
        raise NotImplementedError

    def measure_alone(self, cell: str, seconds: float) -> Figures:
        """Measures a cell that is not a load, on a cluster of its own."""
        raise NotImplementedError


class Generated(System):
    """A system that gets its load from the generator in C. Each turn has a new cluster."""

    def __init__(self, name: str, cells: Sequence[str], cluster: Callable[[], Cluster]) -> None:
        super().__init__(name, cells)
        self.cluster = cluster

    def build(self) -> None:
        builds.peer_load()

    @contextlib.contextmanager
    def turn(self) -> Iterator[Load]:
        with self.cluster() as cluster:
            self.version = cluster.version()
            # Otherwise the first fsyncs would wait for the files that the setup wrote.
            os.sync()
            yield partial(self.load, cluster)

    def load(self, cluster: Cluster, workload: str, count: int, seconds: float) -> Figures:
        try:
            if workload == "connections":
                return loads.on_own_connections(cluster, "pairs", count, seconds)
            return loads.on_peer(cluster, workload, count, seconds)
        except Failure as failure:
            raise Failure(f"{failure}; the servers' log ends with: {cluster.log_tail()}") from None


class ZooKeeper(Generated):
    """One cluster, which is paused between its turns to keep its compiled code. It is replaced after a failure."""

    warm_secs = 50
    warm_up = (("connections", 256, 0.2), ("connections", 4096, 0.1), *System.warm_up)

    def __init__(self, cells: Sequence[str]) -> None:
        super().__init__("zookeeper", cells, clusters.ZooKeeper)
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
            self.load(cluster, "connections", 256, REWARM_SECS)
        return cluster

    def load(self, cluster: Cluster, workload: str, count: int, seconds: float) -> Figures:
        try:
            return super().load(cluster, workload, count, seconds)
        except ERRORS:
            self.has_failed = True
            raise


def on_connections(name: str, server: Version, api: str, threads: int | None = None) -> System:
    """RaftLock's `stream` or `json` API, with a connection for each caller."""
    cluster = partial(clusters.RaftLock, server.program, protocol=f"raftlock-{api}", threads=threads)
    return Generated(name, [FEW] if threads else CONNECTIONS, cluster)


class RustClient(System):
    def __init__(self, name: str, server: Version) -> None:
        super().__init__(name, [*THROUGHPUT, MEMORY, RESTART])
        self.program, self.client = server.program, server.ordinary or server.program

    @contextlib.contextmanager
    def turn(self) -> Iterator[Load]:
        with clusters.RaftLock(self.program) as cluster:
            os.sync()
            yield partial(loads.through_rust, self.client, cluster)

    def measure_alone(self, cell: str, seconds: float) -> Figures:
        if cell == MEMORY:
            return {"value": loads.local_bench(self.program, "held", "rss_bytes_per_lock")}
        return {"value": loads.local_bench(self.program, "restart", "p50_us") / 1e6}


class OtherClient(System):
    """A client in another language. Its process is kept, and each turn has a new cluster."""

    def __init__(self, name: str, cells: Sequence[str], server: Version, command: Callable[[], Command], warm_secs: float = 0) -> None:
        super().__init__(name, cells)
        self.program, self.command, self.warm_secs = server.program, command, warm_secs
        self.driver: Driver | None = None

    def build(self) -> None:
        self.command()

    def server(self, cluster: clusters.RaftLock) -> int:
        return cluster.leader()

    @contextlib.contextmanager
    def turn(self) -> Iterator[Load]:
        with clusters.RaftLock(self.program) as cluster:
            os.sync()
            yield partial(self.load, cluster)

    def load(self, cluster: clusters.RaftLock, workload: str, callers: int, seconds: float) -> Figures:
        if not self.driver or self.driver.has_exited():
            self.driver = self.kept.enter_context(Driver(self.command()))
        leader = cluster.leader()
        figures = loads.through_client(self.driver, cluster, self.server(cluster), workload, callers, seconds)
        if cluster.leader() != leader:
            raise Failure("the leader changed during the run")
        return figures

    def measure_alone(self, cell: str, seconds: float) -> Figures:
        with clusters.RaftLock(self.program) as cluster:
            # Twice as long, because a client may send its renewals in bursts.
            figures = loads.hold(self.command(), cluster, self.server(cluster), 2 * seconds)
        if lost := loads.RENEWED_LOCKS - figures["count"]:
            raise Failure(f"{lost:.0f} locks were lost")
        # A run that falls between two bursts would look cheap.
        if figures["renewals_per_s"] < 0.8 * loads.RENEWALS_PER_SEC:
            raise Failure(f"only {figures['renewals_per_s']:.0f} renewals per second were committed; try a longer --secs")
        return figures


class FollowerClient(OtherClient):
    def server(self, cluster: clusters.RaftLock) -> int:
        return cluster.follower()


def catalog(current: Version, released: Version | None, renewers: Sequence[str]) -> list[System]:
    """All systems, with those that the targets compare next to each other, because the machine's speed drifts."""
    ordinary = Version("ordinary", current.ordinary, current.checkout) if current.ordinary else None
    systems: list[System] = [
        Generated("floor", PAIRS, clusters.Floor),
        Generated("redlock", [*PAIRS, *CONNECTIONS], clusters.Redlock),
        *([RustClient("ordinary-rust", ordinary)] if ordinary else []),
        RustClient("rust", current),
        *([RustClient("released-rust", released)] if released else []),
        *([on_connections("released-stream", released, "stream")] if released else []),
        *([on_connections("ordinary-stream", ordinary, "stream")] if ordinary else []),
        on_connections("stream", current, "stream"),
        ZooKeeper([*THROUGHPUT, *CONNECTIONS]),
        on_connections("json", current, "json"),
        *([on_connections("ordinary-json", ordinary, "json")] if ordinary else []),
        *([on_connections("released-json", released, "json")] if released else []),
    ]
    for name, (build, warm_secs) in JSON_CLIENTS.items():
        renew = [RENEW] if name in renewers else []
        systems.append(OtherClient(name, [*THROUGHPUT, *renew], current, partial(build, current), warm_secs))
        if released:
            systems.append(OtherClient(f"released-{name}", [*THROUGHPUT, *renew], released, partial(build, released), warm_secs))
            systems.append(OtherClient(f"released-{name}-current-server", renew, current, partial(build, released)))
    return [
        *systems,
        FollowerClient("go-follower", THROUGHPUT, current, partial(builds.go, current)),
        OtherClient("python-threads", THROUGHPUT, current, lambda: [*builds.python(current), "threads"]),
        OtherClient("python-asyncio", THROUGHPUT, current, lambda: [*builds.python(current), "asyncio"]),
        Generated("postgresql", [*THROUGHPUT, FEW], clusters.PostgreSQL),
        *([Generated(RELEASED_GATEWAY, THROUGHPUT, partial(clusters.Gateway, released.program))] if released else []),
        Generated(GATEWAY, THROUGHPUT, partial(clusters.Gateway, current.program)),
        Generated("etcd", [*THROUGHPUT, *CONNECTIONS], clusters.Etcd),
    ]


def names() -> list[str]:
    placeholder = Version("", Path(), Path(), ordinary=Path())
    return [system.name for system in catalog(placeholder, placeholder, [])]


def select(systems: list[System], names: Sequence[str], cells: Sequence[str]) -> list[System]:
    """An empty selection means all."""
    for system in systems:
        system.cells = [cell for cell in system.cells if not cells or cell in cells]
    return [system for system in systems if system.cells and (not names or system.name in names)]
