"""Measures the systems in turn. A failed measurement becomes a row with an error, and the other measurements continue."""

import contextlib
import statistics
from collections.abc import Callable, Iterator
from functools import partial

from .loads import Figures
from .processes import ERRORS, Failure, log
from .record import Comparison, Row, occasion
from .systems import Load, System

PAIRS_PER_CALLER_MIN = 10
#: A round is repeated once if the floor had less than this share of its median rate.
FLOOR_SHARE_MIN = 0.8


def run(systems: list[System], rounds: int, seconds: float, versions: dict[str, str]) -> Comparison:
    began = occasion()
    with contextlib.ExitStack() as stack:
        for system in systems:
            stack.enter_context(system.kept)
        for system in systems:
            prepare(system)

        def measure(number: int) -> list[Row]:
            log(f"round {number + 1} of {rounds}")
            # Alternating directions cancel a steady drift in the machine's speed.
            order = systems[:: -1 if number % 2 else 1]
            return [row for system in order for row in turn(system, seconds)]

        measured = [measure(number) for number in range(rounds)]
        for number in disturbed(measured):
            log("the floor was disturbed, so this round is repeated")
            measured[number] = measure(number)
    return {**began, "secs": seconds, "versions": versions, "rounds": measured}


def disturbed(rounds: list[list[Row]]) -> list[int]:
    """The rounds in which the floor, whose code never changes, was much slower than usual."""
    floors = [{row["cell"]: row["figures"]["value"] for row in rows if row["system"] == "floor" and "figures" in row} for rows in rounds]

    def usual(cell: str) -> float:
        return statistics.median(floor[cell] for floor in floors if cell in floor)

    return [number for number, floor in enumerate(floors) if any(rate < FLOOR_SHARE_MIN * usual(cell) for cell, rate in floor.items())]


def prepare(system: System) -> None:
    log(f"preparing {system.name}")
    try:
        system.prepare()
    except ERRORS as error:
        raise Failure(f"{system.name}: {describe(error)}") from None


def turn(system: System, seconds: float) -> Iterator[Row]:
    with contextlib.ExitStack() as stack:
        try:
            load = stack.enter_context(system.turn())
        except ERRORS as error:
            yield from (failed(system, cell, describe(error)) for cell in system.cells)
            return
        for cell in system.cells:
            yield attempt(system, cell, partial(long_enough, system, load, cell, seconds))


def long_enough(system: System, load: Load, cell: str, seconds: float) -> Figures:
    """Repeats a run with more time until it has enough pairs. A shorter one would only measure a burst."""
    workload, callers = cell.split(":")
    pairs_min = PAIRS_PER_CALLER_MIN * int(callers)
    while True:
        figures = load(workload, int(callers), system.longer.get(cell, seconds))
        if figures.get("count", pairs_min) >= pairs_min:
            return figures
        system.longer[cell] = 1.15 * pairs_min / figures["value"]


def attempt(system: System, cell: str, measure: Callable[[], Figures]) -> Row:
    try:
        figures = measure()
    except ERRORS as error:
        return failed(system, cell, describe(error))
    log(f"{system.name} {cell}: {figures['value']:,.2f}")
    return {"system": system.name, "cell": cell, "figures": {name: round(value, 1) for name, value in figures.items()}}


def failed(system: System, cell: str, error: str) -> Row:
    log(f"{system.name} {cell}: MISSING: {error}")
    return {"system": system.name, "cell": cell, "error": error}


def describe(error: Exception) -> str:
    return " ".join((str(error) if isinstance(error, Failure | OSError) else repr(error)).split())
