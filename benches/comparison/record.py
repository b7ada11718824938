"""The raw results, and their medians. In results.json, the comparison is one step beside those of `workloads.py`."""

import json
import os
import platform
import statistics
import time
from pathlib import Path
from typing import Any, NotRequired, TypedDict

from .processes import ROOT, output
from .systems import GATEWAY

RESULTS = ROOT / "benches/results.json"
KEY = "comparison"
#: The step of `benches/compare gateway`.
GATEWAY_KEY = "gateway"
#: The step of `benches/compare fleet`.
FLEET_KEY = "fleet"


class Row(TypedDict):
    """One run, which has either figures or an error."""

    system: str
    cell: str
    figures: NotRequired[dict[str, float]]
    error: NotRequired[str]


class Occasion(TypedDict):
    date: str
    commit: str
    machine: str


class Comparison(Occasion):
    secs: float
    versions: dict[str, str]
    rounds: list[list[Row]]


class Medians:
    def __init__(self, comparison: Comparison | None) -> None:
        self.comparison = comparison
        self.rows = [row for rows in comparison["rounds"] for row in rows] if comparison else []

    def runs(self, system: str, cell: str) -> list[Row]:
        return [row for row in self.rows if (row["system"], row["cell"]) == (system, cell)]

    def get(self, system: str, cell: str, figure: str = "value") -> float | None:
        """The median of the runs that succeeded."""
        values = [figure_of(row["figures"], figure) for row in self.runs(system, cell) if "figures" in row]
        return statistics.median(values) if values else None

    def failures(self) -> list[str]:
        """One line for each cell with a failed run."""
        errors = {(row["system"], row["cell"]): row["error"] for row in self.rows if "error" in row}
        return [f"{system} {cell}, {self.failed(system, cell)}: {error}" for (system, cell), error in errors.items()]

    def failed(self, system: str, cell: str) -> str:
        """How many runs failed, if any did."""
        runs = self.runs(system, cell)
        count = sum("error" in row for row in runs)
        return f"{count} of {len(runs)} runs failed" if count else ""


def figure_of(figures: dict[str, float], name: str) -> float:
    """A recorded figure, or `X_us_per_pair` for a recorded `X_cpu_s`."""
    if name in figures:
        return figures[name]
    return figures[name.replace("_us_per_pair", "_cpu_s")] / figures["count"] * 1e6


def of_gateway(steps: dict[str, Any]) -> Medians:
    """The newest step that measured the gateway. It is compared only with etcd's results from the same step."""
    measured = [steps[key] for key in (GATEWAY_KEY, KEY) if any(row["system"] == GATEWAY for row in Medians(steps.get(key)).rows)]
    return Medians(max(measured, key=lambda step: step["date"], default=None))


def occasion() -> Occasion:
    commit = output("git", "rev-parse", "--short", "HEAD", cwd=ROOT).strip()
    # The results change with each run, and are not what is measured.
    if output("git", "status", "--porcelain", "--", ".", ":!benches/*.md", ":!benches/*.json", cwd=ROOT):
        commit += "-dirty"
    models = (line.split(":", 1)[1].strip() for line in Path("/proc/cpuinfo").read_text().splitlines() if "model name" in line)
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    machine = f"{os.cpu_count()} cores ({next(models, platform.machine())}), {memory:.0f} GiB, Linux {platform.release()}"
    return {"date": time.strftime("%Y-%m-%d"), "commit": commit, "machine": machine}


def save(file: Path, step: Occasion, name: str = KEY) -> None:
    """Replaces one step in the file, which has a line for each."""
    steps: dict[str, Any] = json.loads(file.read_text()) if file.exists() else {}
    lines = ",\n".join(f"{json.dumps(key)}: {json.dumps(value)}" for key, value in (steps | {name: step}).items())
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f"{{\n{lines}\n}}\n")
