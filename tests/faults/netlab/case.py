"""What a case is given, and what it reports."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from .network import Network
from .programs import Programs


class Stuck(Exception):
    """A step that the rest of the case depends on did not happen."""


@dataclass
class Report:
    """Rows of measurements, and the limits that were missed."""

    rows: dict[str, dict[str, str]] = field(default_factory=dict)
    misses: list[str] = field(default_factory=list)

    def show(self, row: str, column: str, value: object) -> None:
        self.rows.setdefault(row, {})[column] = f"{value:.2f}" if isinstance(value, float) else str(value)

    def check(self, row: str, column: str, value: object, is_met: bool, expected: str) -> None:
        self.show(row, column, value)
        if not is_met:
            self.misses.append(f"{row} {column}: {self.rows[row][column]} (expected {expected})".strip())
            self.rows[row][column] += " !"

    def at_most(self, row: str, column: str, value: float, limit: float) -> None:
        self.check(row, column, value, value <= limit, f"at most {round(limit, 2)}")


@dataclass
class Lab:
    programs: Programs
    network: Network
    report: Report


@dataclass
class Case:
    name: str
    run: Callable[[Lab], Awaitable[None]]
    #: How many of the `--jobs` the case occupies. Cases with tight limits take more, so that fewer others run beside them.
    weight: int = 1
    #: What the case needs beyond the server and today's clients: `previous-clients`, `previous-server`, `nginx`.
    needs: tuple[str, ...] = ()
