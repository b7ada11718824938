"""The raw results, and their medians."""

import json
import os
import platform
import statistics
import time
from pathlib import Path
from typing import NotRequired, TypedDict

from .processes import ROOT, output

RESULTS = ROOT / "benches/results.json"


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
    def __init__(self, comparison: Comparison) -> None:
        self.comparison = comparison
        self.rows = [row for rows in comparison["rounds"] for row in rows]

    def runs(self, system: str, cell: str) -> list[Row]:
        return [row for row in self.rows if (row["system"], row["cell"]) == (system, cell)]

    def values(self, system: str, cell: str, figure: str = "value") -> list[float]:
        """The results of the runs that succeeded."""
        return [row["figures"][figure] for row in self.runs(system, cell) if "figures" in row]

    def get(self, system: str, cell: str, figure: str = "value") -> float:
        """Their median."""
        return statistics.median(self.values(system, cell, figure))

    def ratios(self, ours: tuple[str, str], theirs: tuple[str, str]) -> list[float]:
        """The ratio of two results in each round that has both. Each is a system and a cell."""
        rounds = (
            {(row["system"], row["cell"]): row["figures"]["value"] for row in rows if "figures" in row}
            for rows in self.comparison["rounds"]
        )
        return [values[ours] / values[theirs] for values in rounds if ours in values and theirs in values]

    def failures(self) -> list[str]:
        """One line for each cell with a failed run."""
        errors = {(row["system"], row["cell"]): row["error"] for row in self.rows if "error" in row}
        return [f"{system} {cell}, {self.failed(system, cell)}: {error}" for (system, cell), error in errors.items()]

    def failed(self, system: str, cell: str) -> str:
        """How many runs failed, if any did."""
        runs = self.runs(system, cell)
        count = sum("error" in row for row in runs)
        return f"{count} of {len(runs)} runs failed" if count else ""


def occasion() -> Occasion:
    commit = output("git", "rev-parse", "--short", "HEAD", cwd=ROOT).strip()
    # The results change with each run, and are not what is measured.
    if output("git", "status", "--porcelain", "--", ".", ":!benches/*.md", ":!benches/*.json", cwd=ROOT):
        commit += "-dirty"
    models = (line.split(":", 1)[1].strip() for line in Path("/proc/cpuinfo").read_text().splitlines() if "model name" in line)
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    machine = f"{os.cpu_count()} cores ({next(models, platform.machine())}), {memory:.0f} GiB, Linux {platform.release()}"
    return {"date": time.strftime("%Y-%m-%d"), "commit": commit, "machine": machine}


def save(file: Path, results: Occasion) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps(results, separators=(",", ":")) + "\n")


def load(file: Path) -> Medians:
    return Medians(json.loads(file.read_text()))
