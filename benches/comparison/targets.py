"""Our performance targets against the peers and against a release. They are for contributors, so RESULTS.md does not show them.

The release is 31d5096 for the comparison, and b0a9be4 for `benches/compare fleet`.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from .fleet import APIS, CONNECTION_MEMORY, CONNECTIONS, FEW, IDLE, LOADED, PYTHON_PAIRS, RUST_PAIRS
from .page import grouped, table
from .record import FLEET_KEY, KEY, Medians, of_gateway
from .systems import GATEWAY, GATEWAY_CELL, HOT, JSON_CLIENTS, MEMORY, RELEASED_GATEWAY, RENEW, RESTART, SHARED_GATEWAY, THROUGHPUT

#: "Level with" another system, and "ahead of" it.
LEVEL, AHEAD = 0.9, 1.0
REPLICATED_PEERS = ("redlock", "waitaof", "zookeeper", "postgresql", "etcd")


@dataclass(frozen=True)
class Target:
    """Bounds on the ratio of two systems' medians in one cell."""

    system: str
    cell: str
    against: str
    required: float | None = None
    target: float | None = None
    figure: str = "value"
    #: The cell of `against`, if it is another one.
    against_cell: str = ""

    def is_cost(self) -> bool:
        return self.figure != "value" or self.cell not in (*THROUGHPUT, *CONNECTIONS)

    def verdict(self, ratio: float | None, bound: float | None) -> str:
        if bound is None:
            return ""
        text = f"{'≤' if self.is_cost() else '≥'} {bound:.3g}×"
        if ratio is None:
            return text
        return f"{text}: {'met' if (ratio <= bound if self.is_cost() else ratio >= bound) else '**missed**'}"


def all_targets(results: Medians) -> Iterator[Target]:
    for cell in ("pairs:1", "pairs:8"):
        yield from (Target("rust", cell, peer, required=LEVEL) for peer in ("zookeeper", "waitaof"))
        yield Target("rust", cell, "redlock", target=AHEAD)
        yield Target("rust", cell, "floor", target=0.6)
    for cell in ("pairs:64", "pairs:256"):
        yield from (Target("rust", cell, peer, required=1.3) for peer in REPLICATED_PEERS)
        yield Target("rust", cell, "floor", target=0.5)
    for client in JSON_CLIENTS:
        for cell in ("pairs:64", "pairs:256"):
            yield Target(client, cell, f"released-{client}", required=2.5)
            yield Target(client, cell, "zookeeper", target=AHEAD)
        yield Target(client, "pairs:256", "rust", required=3, target=1.5, figure="server_us_per_pair")
        yield Target(client, HOT, f"released-{client}", required=1.7)
        yield Target(client, HOT, "rust", target=LEVEL)
    for client in [client for client in JSON_CLIENTS if results.runs(client, RENEW)] or ["go"]:
        for system in (client, f"released-{client}-current-server"):
            yield Target(system, RENEW, f"released-{client}", required=0.25, target=0.1)
    for system in ("python-threads", "python-asyncio"):
        yield from (Target(system, cell, "rust", target=0.5) for cell in THROUGHPUT)
    yield from (Target("rust", cell, "released-rust", required=1.05) for cell in (MEMORY, RESTART))


GATEWAY_TARGETS = [
    Target(GATEWAY, GATEWAY_CELL, "etcd", required=AHEAD, target=2),
    Target(GATEWAY, GATEWAY_CELL, RELEASED_GATEWAY, required=LEVEL),
    Target(SHARED_GATEWAY, GATEWAY_CELL, GATEWAY, required=0.8),
]


def fleet_targets() -> Iterator[Target]:
    for api in APIS:
        # With one thread, the main thread also serves the connections.
        yield Target(f"{api}-2-threads", FEW, f"released-{api}", required=1 / 3, target=1 / 6, figure="main_thread_us_per_pair")
        for system in (f"{api}-2-threads", api):
            yield Target(system, FEW, f"released-{api}", required=1.2, target=0.7, figure="leader_us_per_pair")
    for cell in CONNECTIONS:
        yield from (Target("stream", cell, peer, required=AHEAD, target=2) for peer in ("etcd", "zookeeper"))
        yield Target("json", cell, "etcd", required=AHEAD)
        yield Target("json", cell, "released-json", target=1.5)
        yield Target("json", cell, "zookeeper", target=AHEAD)
    yield Target("stream-delayed", LOADED, "released-stream-delayed", required=0.92)
    yield Target("stream-delayed", LOADED, "etcd-delayed", required=AHEAD)
    yield Target("stream-delayed", LOADED, "stream-delayed", target=1.15, against_cell=IDLE)
    yield Target("python-threads", PYTHON_PAIRS, "released-python-threads", required=1.2, target=1.5)
    yield from (Target("rust", cell, "released-rust", required=LEVEL) for cell in RUST_PAIRS)
    yield from (Target("rust", cell, "released-rust", required=1.1) for cell in (MEMORY, CONNECTION_MEMORY))


def report(steps: dict[str, Any], only_measured: bool = False) -> str:
    """Judges the steps of a results file. `only_measured` omits the targets of the steps that it lacks."""
    results, gateway, fleet = Medians(steps.get(KEY)), of_gateway(steps), Medians(steps.get(FLEET_KEY))
    groups = [(all_targets(results), results), (iter(GATEWAY_TARGETS), gateway), (fleet_targets(), fleet)]
    rows = [row for targets, medians in groups if medians.comparison or not only_measured for row in judge(targets, medians)]
    return table(["system", "cell", "against", "measured", "required", "target"], rows)


def judge(targets: Iterable[Target], results: Medians) -> Iterator[list[str]]:
    for target in targets:
        sides = [(target.system, target.cell), (target.against, target.against_cell or target.cell)]
        ours, theirs = (results.get(*side, target.figure) for side in sides)
        failures = [f"{name}: {failed}" for name, cell in sides if (failed := results.failed(name, cell))]
        ratio, measured = None, "missing" if failures else "not measured"
        if ours is not None and theirs:
            ratio = ours / theirs
            measured = f"{grouped(ours)} : {grouped(theirs)} = {ratio:.2f}×"
        cell = target.cell if target.figure == "value" else f"{target.cell}, {target.figure.replace('_us_', ' µs ').replace('_', ' ')}"
        against = f"{target.against}, {target.against_cell}" if target.against_cell else target.against
        verdicts = [target.verdict(ratio, bound) for bound in (target.required, target.target)]
        yield [target.system, cell, against, "; ".join([measured, *failures]), *verdicts]
