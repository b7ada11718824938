"""Our performance targets against the peers and against a release. They are for contributors, so RESULTS.md does not show them."""

from collections.abc import Iterator

from .page import rounded, table
from .record import Medians
from .systems import CONNECTIONS, GATEWAY, THROUGHPUT

#: The lowest acceptable throughput, relative to the baseline.
LEVEL = 0.9


def all_targets(results: Medians) -> Iterator[tuple[str, str, str, float]]:
    """A system, a cell, another system, and the lowest ratio of their medians that meets the target."""
    for peer in ("etcd", "zookeeper"):
        for cell in CONNECTIONS:
            yield "stream", cell, peer, 2
            yield "json", cell, peer, 1.5
        yield "rust", "pairs:1", peer, 1
        yield "rust", "pairs:256", peer, 2
    yield GATEWAY, "pairs:64", "etcd", 1
    for system in sorted({row["system"] for row in results.rows}):
        for build in ("released", "ordinary"):
            yield from ((system, cell, f"{build}-{system}", LEVEL) for cell in (*THROUGHPUT, *CONNECTIONS))


def report(results: Medians) -> tuple[str, bool]:
    """A table of the targets that were measured, and whether those against the baseline are met."""
    rows, has_regression = [], False
    for system, cell, against, target in all_targets(results):
        ours, theirs = results.get(system, cell), results.get(against, cell)
        if ours is not None and theirs:
            is_met = ours / theirs >= target
            has_regression |= against.startswith("released-") and not is_met
            measured = f"{rounded(ours)} : {rounded(theirs)} = {ours / theirs:.2f}×"
            rows.append([system, cell, against, measured, f"{target:g}×: {'met' if is_met else '**missed**'}"])
    return table(["system", "cell", "against", "measured", "target"], rows), not has_regression
