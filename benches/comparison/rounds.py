"""Measures the systems in turn. A failure becomes a row with an error, and the other measurements continue."""

import contextlib
from collections.abc import Callable, Iterator
from functools import partial

from .loads import Figures
from .processes import ERRORS, Failure, log
from .record import Comparison, Row, occasion
from .systems import Load, System, is_load

PAIRS_PER_CALLER_MIN = 10


def run(systems: list[System], rounds: int, seconds: float, warm_factor: float) -> Comparison:
    began = occasion()
    with contextlib.ExitStack() as stack:
        for system in systems:
            stack.enter_context(system.kept)
        # A second attempt, so that one election during the warm-up does not cost a whole row.
        broken = {system.name: error for system in systems if (error := prepare(system, warm_factor) and prepare(system, warm_factor))}
        measured = []
        for number in range(rounds):
            log(f"round {number + 1} of {rounds}")
            # Alternating directions cancel a steady drift in the machine's speed.
            order = systems[:: -1 if number % 2 else 1]
            rows = [failed(system, cell, broken[system.name]) for system in order if system.name in broken for cell in system.cells]
            working = [system for system in order if system.name not in broken]
            for step in (throughput, other_cells):
                rows += [row for system in working for row in step(system, seconds)]
            measured.append(rows)
    return {**began, "secs": seconds, "versions": {system.name: system.version for system in systems if system.version}, "rounds": measured}


def prepare(system: System, warm_factor: float) -> str | None:
    """Builds and warms up a system. Returns the error, if any."""
    try:
        system.build()
        if system.warm_secs and warm_factor and any(map(is_load, system.cells)):
            log(f"warming up {system.name}")
            with system.turn() as load:
                for workload, callers, share in system.warm_up:
                    load(workload, callers, system.warm_secs * warm_factor * share)
            system.is_warm = True
    except ERRORS as error:
        return describe(error)
    return None


def throughput(system: System, seconds: float) -> Iterator[Row]:
    cells = [cell for cell in system.cells if is_load(cell)]
    if not cells:
        return
    with contextlib.ExitStack() as stack:
        try:
            load = stack.enter_context(system.turn())
        except ERRORS as error:
            yield from (failed(system, cell, describe(error)) for cell in cells)
            return
        for cell in cells:
            yield attempt(system, cell, partial(long_enough, system, load, cell, seconds))


def long_enough(system: System, load: Load, cell: str, seconds: float) -> Figures:
    """Repeats a run with more time until it has enough pairs. A shorter one would only measure a burst."""
    workload, callers = cell.split(":")
    pairs_min = 0 if workload == "latency" else PAIRS_PER_CALLER_MIN * int(callers)
    while True:
        figures = load(workload, int(callers), system.longer.get(cell, seconds))
        if figures["count"] >= pairs_min:
            return figures
        system.longer[cell] = 1.15 * figures["secs"] * pairs_min / figures["count"]


def other_cells(system: System, seconds: float) -> Iterator[Row]:
    return (attempt(system, cell, partial(system.measure_alone, cell, seconds)) for cell in system.cells if not is_load(cell))


def attempt(system: System, cell: str, measure: Callable[[], Figures]) -> Row:
    try:
        figures = measure()
    except ERRORS as error:
        return failed(system, cell, describe(error))
    log(f"{system.name} {cell}: {figures['value']:,.2f}")
    return {"system": system.name, "cell": cell, "figures": {name: round(value, 4) for name, value in figures.items()}}


def failed(system: System, cell: str, error: str) -> Row:
    log(f"{system.name} {cell}: MISSING: {error}")
    return {"system": system.name, "cell": cell, "error": error}


def describe(error: Exception) -> str:
    return " ".join((str(error) if isinstance(error, Failure | OSError) else repr(error)).split())
