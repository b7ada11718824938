"""Our performance targets against the peers and against a release. They are for contributors, so RESULTS.md does not show them."""

from collections.abc import Iterator

from .catalog import JSON_CLIENTS, RIVALS
from .markdown import rounded, table
from .record import Medians
from .systems import BUSY, CONNECTIONS, LISTED, ONE, PAIRS, THROUGHPUT

#: The lowest acceptable throughput, relative to the baseline.
LEVEL = 0.9
#: The lowest throughput of a client that starts on a follower, relative to the same client on the leader.
LISTED_SHARE = 0.95


def all_targets(results: Medians) -> Iterator[tuple[str, str, str, str, float]]:
    """A system and its cell, another system and its cell, and the lowest ratio of their medians that meets the target."""
    for system, cell, against, target in same_cell_targets(results):
        yield system, cell, against, cell, target
    for client in JSON_CLIENTS:
        yield from ((client, listed, client, on_leader, LISTED_SHARE) for listed, on_leader in zip(LISTED, PAIRS, strict=True))


def same_cell_targets(results: Medians) -> Iterator[tuple[str, str, str, float]]:
    for client, rivals in RIVALS.items():
        for rival in rivals:
            # With one caller, Raft's second round trip decides against a fast Redlock library.
            if rival != "rslock":
                yield client, ONE, rival, 1
            yield client, BUSY, rival, 2
    yield from (("java", cell, "curator", 1) for cell in LISTED)
    for peer in ("etcd", "zookeeper"):
        for cell in CONNECTIONS:
            yield "stream", cell, peer, 2
            yield "json", cell, peer, 1.5
        yield "rust", ONE, peer, 1
        yield "rust", BUSY, peer, 2
    yield "gateway", BUSY, "etcd", 1
    for system in sorted({row["system"] for row in results.rows}):
        yield from ((system, cell, f"released-{system}", LEVEL) for cell in (*THROUGHPUT, *CONNECTIONS))


def report(results: Medians) -> tuple[str, bool]:
    """A table of the targets that were measured, and whether those against the baseline are met."""
    rows, has_regression = [], False
    for system, cell, against, its_cell, target in all_targets(results):
        if results.values(system, cell) and results.values(against, its_cell):
            is_met = results.get(system, cell) >= target * results.get(against, its_cell)
            has_regression |= against.startswith("released-") and not is_met
            rate, cpu = (ratio(results.get(system, cell, name), results.get(against, its_cell, name)) for name in ("value", "client_us"))
            other = against if its_cell == cell else f"{against} {its_cell}"
            rows.append([system, cell, other, rate, f"{target:g}×: {'met' if is_met else '**missed**'}", cpu])
    return table(["system", "cell", "against", "pairs per second", "target", "client CPU time per pair, µs"], rows), not has_regression


def ratio(ours: float, theirs: float) -> str:
    return f"{rounded(ours)} : {rounded(theirs)} = {ours / theirs:.2f}×"
