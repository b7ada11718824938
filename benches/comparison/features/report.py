"""The recorded costs, their tables, and their targets."""

import json
from collections.abc import Iterator
from pathlib import Path

from ..markdown import rounded, table
from ..processes import ROOT
from ..record import Occasion
from .meter import Cost

RESULTS = ROOT / "benches/features.json"
CLIENTS = {"rust": "Rust", "python": "Python", "go": "Go", "javascript": "JavaScript", "java": "Java"}
OURS = CLIENTS | {"cli": "CLI", "json": "JSON", "gateway": "Gateway"}


class Features(Occasion):
    etcd: str
    #: By feature, input and interface. An interface that lacks the feature is missing.
    costs: dict[str, dict[str, dict[str, Cost]]]


def load(file: Path) -> Features:
    features: Features = json.loads(file.read_text())
    return features


def cost_table(features: Features) -> str:
    """Has a feature's small and large input in the same cell."""

    def cell(feature: str, costs: list[Cost]) -> str:
        if not costs:
            return "-"
        times = (f"{rounded(cost['ms'])} ms" if feature == "Pair" else rounded(cost["ms"] / cost["pair_ms"]) for cost in costs)
        commits = dict.fromkeys(f"{cost['commits']:g}" for cost in costs)
        return f"{' / '.join(times)} ({' / '.join(commits)})"

    rows = []
    for feature, inputs in features["costs"].items():
        title = f"{feature}: {' / '.join(inputs)}".removesuffix(": ")
        rows.append([title, *(cell(feature, [costs[name] for costs in inputs.values() if name in costs]) for name in OURS)])
    return table(["Feature", *OURS.values()], rows)


def etcd_table(features: Features) -> str:
    rows = []
    for title, costs in measured_with(features, "cli", "etcdctl"):
        rows.append([title, *(f"{rounded(costs[name]['ms'])} ms" for name in ("cli", "etcdctl"))])
    return table(["Operation", "`raftlock`", f"`etcdctl` {features['etcd']}"], rows)


def measured_with(features: Features, *interfaces: str) -> Iterator[tuple[str, dict[str, Cost]]]:
    for feature, inputs in features["costs"].items():
        for size, costs in inputs.items():
            if all(name in costs for name in interfaces):
                yield f"{feature}: {size}".removesuffix(": "), costs


def targets(features: Features) -> Iterator[tuple[str, str, float, float]]:
    """A measurement, its interface, its value, and the highest value that meets the target."""
    for title, costs in measured_with(features, "cli", "etcdctl"):
        yield f"{title}, ms against etcdctl", "cli", costs["cli"]["ms"], costs["etcdctl"]["ms"]

    for name in OURS:
        own = {title: costs[name] for title, costs in measured_with(features, name)}
        if annotate := own.get("Update metadata: 10 B"):
            yield "Extend, in pairs", name, in_pairs(own["Extend"]), 1.5 * in_pairs(annotate)
        for ms in (1, 100):
            if wait := own.get(f"Wait that times out: {ms} ms"):
                yield f"Wait of {ms} ms", name, wait["ms"], 1.25 * ms + wait["pair_ms"] + 10
        if several := own.get("Pair of several locks: 64 names"):
            yield "64 names, commits", name, several["commits"] or 0, 8
        if name != "cli" and (crowded := own.get("Write and watch a lock: beside 300 new prefix watches")):
            # A write takes half a pair, and the watch may take twice as long again. The pairs of the CLI start processes.
            yield "Write and watch beside prefix watches, ms", name, crowded["ms"], 1.5 * crowded["pair_ms"]
        if shared := own.get("Revoke 200 holds at an RTT of 20 ms: shared"):
            yield "Bulk revoke of shared locks, ms", name, shared["ms"], 3 * own["Revoke 200 holds at an RTT of 20 ms: exclusive"]["ms"]


def in_pairs(cost: Cost) -> float:
    return cost["ms"] / cost["pair_ms"]


def target_table(features: Features) -> str:
    rows = [
        [title, name, rounded(value), f"{rounded(limit)}: {'met' if value <= limit else '**missed**'}"]
        for title, name, value, limit in targets(features)
    ]
    return table(["measurement", "interface", "result", "at most"], rows)
