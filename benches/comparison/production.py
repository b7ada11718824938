"""`benches/compare production`: each client in the setup that the manual recommends, against the plain one, in short paired turns.

The production setup has mTLS, an ACL file with a quota, the history, a default maximum hold time, and a leader that has changed since
the client connected. Each setup has its own warm cluster and client process. The intervals omit the variation between processes.
"""

import contextlib
import http.client
import json
import os
import random
import ssl
import statistics
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TypedDict

from . import loads
from .clients import TURNS
from .clusters import PROBE_SECS_MAX, RaftLock
from .loads import Driver, Figures
from .markdown import rounded, table
from .processes import HOST, ROOT, log, output
from .ratios import Ratio
from .record import Occasion, occasion
from .systems import BUSY, ONE, Library, checking_leader, warm_up

RESULTS = ROOT / "benches/production.json"
CLIENTS = ("rust", "python-threads", "go", "java", "javascript")
#: The lowest share of the plain rate that meets the target.
TARGETS = {ONE: 0.85, BUSY: 0.75}
#: A busy client has found a new leader by then, which is not measured.
FOLLOW_SECS = 12
#: Long enough to warm up the servers too.
WARM_SECS_MIN = 3
MAX_HOLD_SECS = 600
ACL = """\
[bench]
lock = ["*"]
locks = 100_000
"""

#: Measures one turn of this many seconds.
Side = Callable[[float], Figures]


class Production(RaftLock):
    def start(self) -> None:
        output(self.program, "cert", self.directory / "certs", f"--node={HOST}", "--client=bench")
        (self.directory / "auth.toml").write_text(ACL)
        self.server_certificates = self.directory / "certs" / HOST
        self.server_flags = [f"--tls={self.server_certificates}", "--auth=auth.toml", "--history=256MiB"]

        self.tls = ssl.create_default_context(cafile=self.server_certificates / "ca.crt")
        self.tls.load_cert_chain(self.server_certificates / "tls.crt", self.server_certificates / "tls.key")
        super().start()

    def connect(self, port: int) -> http.client.HTTPConnection:
        return http.client.HTTPSConnection(HOST, port, timeout=PROBE_SECS_MAX, context=self.tls)

    def client_variables(self) -> list[str]:
        return [f"RAFTLOCK_TLS={self.directory}/certs/bench", f"LOAD_MAX_HOLD_SECS={MAX_HOLD_SECS}"]

    def transfer_leadership(self) -> None:
        output(self.program, "transfer-leader", f"--endpoints={HOST}:{self.leader()}", f"--tls={self.server_certificates}")


class Cell(TypedDict):
    client: str
    cell: str
    #: The results of the plain and the production setup in each turn.
    turns: list[tuple[Figures, Figures]]


class Results(Occasion):
    cells: list[Cell]


def take_turns(plain: Side, production: Side, cell: str, rounds: int) -> list[tuple[Figures, Figures]]:
    turns = []
    os.sync()
    for seconds in TURNS[cell] * rounds:
        results = {side: {name: round(value, 1) for name, value in side(seconds).items()} for side in random.sample([plain, production], 2)}
        turns.append((results[plain], results[production]))
    return turns


def measure_client(
    library: Library, plain: RaftLock, production: Production, cells: Sequence[str], rounds: int, warm_factor: float
) -> Iterator[Cell]:
    command = library.command()
    with Driver(command) as plain_driver, Driver(["env", *production.client_variables(), *command]) as production_driver:
        setups = ((plain_driver, plain), (production_driver, production))
        for driver, cluster in setups:
            warm_up(partial(loads.through_library, driver, cluster, cluster.targets()), max(library.warm_secs, WARM_SECS_MIN * warm_factor))

        for cell in cells:
            log(f"{library.name} {cell}")
            with contextlib.ExitStack() as stack:
                callers = int(cell.split(":")[1])
                clients = (loads.settled_client(driver, cluster, cluster.followers_first()[::-1], callers) for driver, cluster in setups)
                plain_side, production_side = map(stack.enter_context, clients)
                production.transfer_leadership()
                production_side(max(FOLLOW_SECS * warm_factor, 0.1))

                with checking_leader(plain), checking_leader(production):
                    turns = take_turns(plain_side, production_side, cell, rounds)
            yield {"client": library.name, "cell": cell, "turns": turns}


def measure(program: Path, libraries: Sequence[Library], cells: Sequence[str], rounds: int, warm_factor: float) -> Results:
    began = occasion()
    with RaftLock(program) as plain, Production(program) as production:
        measured = [cell for library in libraries for cell in measure_client(library, plain, production, cells, rounds, warm_factor)]
    return {**began, "cells": measured}


def ratio(cell: Cell, figure: str = "value") -> Ratio:
    return Ratio.of([production[figure] / plain[figure] for plain, production in cell["turns"]])


def rate(cell: Cell) -> float:
    return statistics.median(production["value"] for _, production in cell["turns"])


def target_table(results: Results) -> str:
    def row(cell: Cell) -> list[str]:
        target = TARGETS[cell["cell"]]
        verdict = "met" if ratio(cell).median >= target else "**missed**"
        cpu_times = (f"{ratio(cell, figure).median:.2f}×" for figure in ("server_us", "client_us"))
        return [cell["client"], cell["cell"], rounded(rate(cell)), str(ratio(cell)), f"{target:g}: {verdict}", *cpu_times]

    header = ["client", "cell", "pairs per second", "ratio to plain (interval)", "target", "server CPU time", "client CPU time"]
    return table(header, map(row, results["cells"]))


def load(file: Path) -> Results:
    results: Results = json.loads(file.read_text())
    return results
