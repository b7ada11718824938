"""All rows of the comparison. Those that are compared run next to each other, because the machine's speed drifts."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

from . import builds, clusters
from .builds import Command, Version
from .loads import WARM_PAIRS
from .systems import CONNECTIONS, FEW, FOLLOWER, HOT, LISTED, MANY, ONE, PAIRS, THROUGHPUT, Generated, Library, OnServers, Servers, System
from .workloads import Workloads

#: Seconds of load for each JIT compiler.
ZOOKEEPER_WARM_SECS, JAVA_WARM_SECS, NODE_WARM_SECS = 50, 45, 8
#: Each of our clients, and the libraries that its users would otherwise pick.
RIVALS = {
    "rust": ["zookeeper-client", "etcd-client", "rslock"],
    "go": ["concurrency"],
    "java": ["curator"],
    "python-threads": ["kazoo", "pottery"],
}
#: The clients that start on the first server that responds, which is usually a follower.
JSON_CLIENTS = ("go", "java", "javascript")
#: The Rust client, with guards that are dropped instead of released.
DROPPED = "rust-drop"
#: The only row whose servers are not warmed up.
COLD = "stream-cold"


def systems(current: Version, released: Version | None, zookeeper: Servers, warm_factor: float) -> list[System]:
    versions = ({"released-": released} if released else {}) | {"": current}

    def client(name: str, tools: Sequence[str], build: Callable[[Version], Command], warm_secs: float = 0) -> Iterator[System]:
        for prefix, version in versions.items():
            cells = side_by_side(LISTED, FOLLOWER) if prefix + name in JSON_CLIENTS else THROUGHPUT
            servers = partial(clusters.RaftLock, version.program)
            yield Library(prefix + name, cells, tools, servers, partial(build, version), warm_secs * warm_factor)

    def api(name: str) -> Iterator[System]:
        protocol = f"raftlock-{name}"
        for prefix, version in versions.items():
            yield Generated(prefix + name, [FEW, ONE, MANY], [], partial(clusters.RaftLock, version.program, protocol))
        # With a second thread for the connections, the main thread runs only Raft.
        yield Generated(f"{name}-2-threads", [FEW], [], partial(clusters.RaftLock, current.program, protocol, threads=2))

    def crate(name: str, tools: Sequence[str], servers: Servers, *wrapper: str, cells: Sequence[str] = THROUGHPUT) -> System:
        return Library(name, cells, [name, "protoc", *tools], servers, lambda: [*wrapper, *builds.rust(current), name])

    on_zookeeper = ["zookeeper", "java"]
    rows = [
        *client("rust", ["protoc"], lambda version: [*builds.rust(version), "raftlock"]),
        Library(
            DROPPED, THROUGHPUT, ["protoc"], partial(clusters.RaftLock, current.program), lambda: [*builds.rust(current), "raftlock-drop"]
        ),
        # This crate is faster on one thread than with tokio's default.
        crate("zookeeper-client", on_zookeeper, zookeeper, "env", "TOKIO_WORKER_THREADS=1"),
        crate("etcd-client", ["etcd"], clusters.Etcd),
        # This crate is faster on one thread too.
        crate("rslock", ["redis"], clusters.Redlock, "env", "TOKIO_WORKER_THREADS=1", cells=PAIRS),
        *client("go", ["go"], builds.go),
        Library("concurrency", side_by_side(LISTED), ["concurrency", "go", "etcd"], clusters.Etcd, builds.concurrency),
        *client("java", ["java"], builds.java, JAVA_WARM_SECS),
        Library("curator", side_by_side(LISTED), ["curator", *on_zookeeper], zookeeper, builds.curator, JAVA_WARM_SECS * warm_factor),
        *client("javascript", ["node"], builds.javascript, NODE_WARM_SECS),
        *client("python-asyncio", [], lambda version: [*builds.python(version), "asyncio"]),
        *client("python-threads", [], lambda version: [*builds.python(version), "threads"]),
        Library("kazoo", THROUGHPUT, ["kazoo", *on_zookeeper], zookeeper, partial(builds.python_peer, "kazoo")),
        Library("pottery", PAIRS, ["pottery", "hiredis", "redis"], clusters.Redlock, partial(builds.python_peer, "pottery")),
        Generated("floor", PAIRS, ["sqlite"], clusters.Floor),
        Generated("redlock", [*PAIRS, *CONNECTIONS], ["redis"], clusters.Redlock),
        Generated(COLD, [ONE], [], partial(clusters.RaftLock, current.program)),
        *api("stream"),
        Generated("zookeeper", [*THROUGHPUT, *CONNECTIONS], on_zookeeper, zookeeper),
        *api("json"),
        Generated("etcd", [*THROUGHPUT, *CONNECTIONS], ["etcd"], clusters.Etcd),
        *(Generated(f"{prefix}gateway", THROUGHPUT, [], partial(clusters.Gateway, each.program)) for prefix, each in versions.items()),
        Generated("postgresql", [*THROUGHPUT, FEW], ["postgresql"], clusters.PostgreSQL),
        Workloads(current.program),
    ]
    for row in rows:
        if isinstance(row, OnServers) and row.name != COLD:
            row.warm_pairs = WARM_PAIRS * warm_factor
    return rows


def side_by_side(*setups: Sequence[str]) -> list[str]:
    """The usual cells, with each cell of the other setups next to the one that has as many callers on the leader."""
    return [*(cell for cells in zip(PAIRS, *setups, strict=True) for cell in cells), HOT]


def select(systems: list[System], names: Sequence[str], cells: Sequence[str]) -> list[System]:
    """An empty selection means all."""
    for system in systems:
        system.cells = [cell for cell in system.cells if not cells or cell in cells]
    return [system for system in systems if system.cells and (not names or system.name in names)]
