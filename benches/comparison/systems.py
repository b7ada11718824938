"""The kinds of row in the comparison, which are systems, and its columns, which are cells."""

import contextlib
import os
import signal
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from . import builds, clusters, loads
from .builds import Command
from .clusters import Cluster
from .loads import Driver, Figures
from .processes import ERRORS, Failure, log

#: `WORKLOAD:CALLERS`.
BUSY, ONE = PAIRS = ("pairs:256", "pairs:1")
HOT = "hot:64"
THROUGHPUT = (*PAIRS, HOT)
#: Pairs per second with the addresses of all servers, starting on a follower.
LISTED = ("listed:256", "listed:1")
#: Pairs per second with only a follower's address.
FOLLOWER = ("follower:256", "follower:1")
#: Pairs per second with a connection for each caller.
FEW, MANY = CONNECTIONS = ("connections:256", "connections:4096")

#: The share of a warm-up for each kind of load, so that the code for all of them is compiled.
WARM_UP = (("pairs", 256, 0.3), ("pairs", 8, 0.15), ("hot", 64, 0.15), ("pairs", 1, 0.15), ("pairs", 64, 0.25))
#: A JIT compiler may discard code while its process is idle, so each turn begins with another warm-up.
TURN_WARM_SECS = 2

#: Runs a workload with a number of callers for some seconds.
Load = Callable[[str, int, float], Figures]
#: Starts or resumes servers for one turn.
Servers = Callable[[], contextlib.AbstractContextManager[Cluster]]

#: The load generator in C reports the same text.
LEADER_CHANGED = "the leader changed during the run"


def warm_up(load: Load, seconds: float) -> None:
    for workload, callers, share in WARM_UP if seconds else ():
        load(workload, callers, seconds * share)


@contextlib.contextmanager
def noting_failure(cluster: Cluster) -> Iterator[None]:
    try:
        yield
    except ERRORS as failure:
        cluster.has_failed = True
        raise Failure(f"{failure}; the servers' log ends with: {cluster.log_tail()}") from None


@contextlib.contextmanager
def checking_leader(cluster: Cluster) -> Iterator[None]:
    targets = cluster.targets()
    yield
    if cluster.targets() != targets:
        raise Failure(LEADER_CHANGED)


class System:
    """One row. Nothing of it uses CPU time outside its turns."""

    def __init__(self, name: str, cells: Sequence[str], tools: Sequence[str]) -> None:
        self.name, self.cells, self.tools = name, list(cells), tools
        #: The seconds that a cell needs for ten pairs per caller, if the usual time is too short.
        self.longer: dict[str, float] = {}
        #: The processes that outlive a turn, to keep their compiled code.
        self.kept = contextlib.ExitStack()

    def prepare(self) -> None:
        """Builds, checks and warms up the system, before anything is measured."""

    def turn(self) -> contextlib.AbstractContextManager[Load]:
        raise NotImplementedError


class OnServers(System):
    def __init__(self, name: str, cells: Sequence[str], tools: Sequence[str], servers: Servers) -> None:
        super().__init__(name, cells, ["gcc", *tools])
        self.servers = servers
        #: Each turn begins with this many pairs from the generator in C.
        self.warm_pairs: float = 0

    @contextlib.contextmanager
    def turn(self) -> Iterator[Load]:
        with self.servers() as cluster:
            with noting_failure(cluster):
                loads.warm_servers(cluster, self.warm_pairs)
            # Otherwise the first fsyncs would wait for the files that the setup wrote.
            os.sync()
            yield partial(self.checked_load, cluster)

    def checked_load(self, cluster: Cluster, workload: str, callers: int, seconds: float) -> Figures:
        with checking_leader(cluster), noting_failure(cluster):
            return self.load(cluster, workload, callers, seconds)

    def load(self, cluster: Cluster, workload: str, callers: int, seconds: float) -> Figures:
        raise NotImplementedError


class Generated(OnServers):
    """Servers that get their load from the generator in C."""

    def prepare(self) -> None:
        builds.peer_load()

    def load(self, cluster: Cluster, workload: str, callers: int, seconds: float) -> Figures:
        if workload == "connections":
            return loads.on_own_connections(cluster, "pairs", callers, seconds)
        return loads.on_peer(cluster, workload, callers, seconds)


class Library(OnServers):
    """A lock library. Its process is kept between turns."""

    def __init__(
        self, name: str, cells: Sequence[str], tools: Sequence[str], servers: Servers, command: Callable[[], Command], warm_secs: float = 0
    ) -> None:
        super().__init__(name, cells, tools, servers)
        self.command, self.warm_secs = command, warm_secs
        self.driver: Driver | None = None

    def prepare(self) -> None:
        command = self.command()
        with self.servers() as cluster:
            loads.check_exclusion(command, cluster.targets())
            warm_up(partial(self.load, cluster), self.warm_secs)

    @contextlib.contextmanager
    def turn(self) -> Iterator[Load]:
        with super().turn() as load:
            warm_up(load, min(self.warm_secs, TURN_WARM_SECS))
            yield load

    def load(self, cluster: Cluster, workload: str, callers: int, seconds: float) -> Figures:
        driver = self.running_driver()
        if workload == "listed":
            with loads.settled_client(driver, cluster, cluster.followers_first(), callers) as measure:
                return measure(seconds)
        if workload == "follower":
            return loads.through_library(driver, cluster, [cluster.follower()], "pairs", callers, seconds)
        return loads.through_library(driver, cluster, cluster.targets(), workload, callers, seconds)

    def running_driver(self) -> Driver:
        if not self.driver or self.driver.has_exited():
            self.driver = self.kept.enter_context(Driver(self.command()))
        return self.driver


class WarmZooKeeper(contextlib.ExitStack):
    """One cluster for all rows, which is paused between turns to keep its compiled code. It is replaced after a failure."""

    def __init__(self, warm_secs: float) -> None:
        super().__init__()
        self.warm_secs = warm_secs
        self.cluster: Cluster | None = None

    @contextlib.contextmanager
    def resumed(self) -> Iterator[Cluster]:
        if self.cluster:
            self.cluster.send_signal(signal.SIGCONT)
        if not self.cluster or self.cluster.has_failed or not self.cluster.is_serving():
            self.close()
            self.cluster = self.start()
        try:
            yield self.cluster
        finally:
            self.cluster.send_signal(signal.SIGSTOP)

    def start(self) -> Cluster:
        log("starting and warming up ZooKeeper")
        cluster = self.enter_context(clusters.ZooKeeper())
        if self.warm_secs:
            for connections in (256, 4096):
                loads.on_own_connections(cluster, "pairs", connections, self.warm_secs * 0.1)
            warm_up(partial(loads.on_peer, cluster), self.warm_secs * 0.8)
        return cluster
