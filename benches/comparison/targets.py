"""Our performance targets against the peers and against release 31d5096. They are for contributors, so RESULTS.md does not show them."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from .page import grouped, table
from .record import KEY, Medians, of_gateway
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

    def is_cost(self) -> bool:
        return self.figure != "value" or self.cell not in THROUGHPUT

    def verdict(self, ratio: float | None, bound: float | None) -> str:
        if bound is None:
            return ""
        text = f"{'≤' if self.is_cost() else '≥'} {bound:g}×"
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


def report(steps: dict[str, Any]) -> str:
    """Judges the steps of a results file."""
    results = Medians(steps.get(KEY))
    rows = [*judge(all_targets(results) if results.comparison else [], results), *judge(GATEWAY_TARGETS, of_gateway(steps))]
    return table(["system", "cell", "against", "measured", "required", "target"], rows)


def judge(targets: Iterable[Target], results: Medians) -> Iterator[list[str]]:
    for target in targets:
        ours, theirs = (results.get(system, target.cell, target.figure) for system in (target.system, target.against))
        failures = [f"{name}: {failed}" for name in (target.system, target.against) if (failed := results.failed(name, target.cell))]
        ratio, measured = None, "missing" if failures else "not measured"
        if ours is not None and theirs:
            ratio = ours / theirs
            measured = f"{grouped(ours)} : {grouped(theirs)} = {ratio:.2f}×"
        cell = target.cell if target.figure == "value" else f"{target.cell}, server µs per pair"
        verdicts = [target.verdict(ratio, bound) for bound in (target.required, target.target)]
        yield [target.system, cell, target.against, "; ".join([measured, *failures]), *verdicts]
