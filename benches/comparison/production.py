"""`benches/compare production`: each client in the setup that the manual recommends, against the plain one, in short paired turns.

The production setup has mTLS, an ACL file with a quota, the history, a default maximum hold time, and a leader that has changed since
the client connected. Each setup has its own warm cluster and client process. The intervals omit the variation between processes.
"""

import contextlib
import http.client
import os
import random
import ssl
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from . import loads
from .clients import TURNS
from .clusters import PROBE_SECS_MAX, RaftLock
from .loads import Driver, Figures
from .markdown import rounded, table
from .processes import HOST, log, output
from .ratios import Ratio
from .systems import BUSY, ONE, Library, checking_leader, warm_up

CLIENTS = ("rust", "python-threads", "go", "java", "javascript")
#: The lowest share of the plain rate that meets the target.
TARGETS = {ONE: 0.85, BUSY: 0.75}
#: A busy client has found a new leader by then, which is not measured.
FOLLOW_SECS = 12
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


def measure(plain: Side, production: Side, cell: str, rounds: int) -> list[tuple[Figures, Figures]]:
    """Returns the two sides' results in each turn."""
    turns = []
    os.sync()
    for seconds in TURNS[cell] * rounds:
        results = {side: side(seconds) for side in random.sample([plain, production], 2)}
        turns.append((results[plain], results[production]))
    return turns


def row(client: str, cell: str, turns: Sequence[tuple[Figures, Figures]]) -> list[str]:
    def ratio(figure: str) -> Ratio:
        return Ratio.of([production[figure] / plain[figure] for plain, production in turns])

    rate = Ratio.of([production["value"] for _, production in turns]).median
    verdict = "met" if ratio("value").median >= TARGETS[cell] else "**missed**"
    cpu_times = (f"{ratio(figure).median:.2f}×" for figure in ("server_us", "client_us"))
    return [client, cell, rounded(rate), str(ratio("value")), f"{TARGETS[cell]:g}: {verdict}", *cpu_times]


def run(program: Path, libraries: Sequence[Library], cells: Sequence[str], rounds: int, warm_factor: float) -> None:
    rows = []
    with RaftLock(program) as plain, Production(program) as production:
        for library in libraries:
            command = library.command()
            with Driver(command) as plain_driver, Driver(["env", *production.client_variables(), *command]) as production_driver:
                setups = ((plain_driver, plain), (production_driver, production))
                for driver, cluster in setups:
                    warm_up(partial(loads.through_library, driver, cluster, cluster.targets()), max(library.warm_secs, 3 * warm_factor))

                for cell in cells:
                    log(f"{library.name} {cell}")
                    with contextlib.ExitStack() as stack:
                        callers = int(cell.split(":")[1])
                        sides = [
                            stack.enter_context(loads.settled_client(driver, cluster, cluster.followers_first()[::-1], callers))
                            for driver, cluster in setups
                        ]
                        production.transfer_leadership()
                        sides[1](max(FOLLOW_SECS * warm_factor, 0.1))

                        with checking_leader(plain), checking_leader(production):
                            rows.append(row(library.name, cell, measure(sides[0], sides[1], cell, rounds)))

    header = ["client", "cell", "pairs per second", "ratio to plain (interval)", "target", "server CPU time", "client CPU time"]
    print(table(header, rows), flush=True)
