"""Starts lock clients in a driver process, and finds overlapping holds in what they report.

A driver reads one `Contender` per line as JSON, and runs them concurrently. It prints `ID EVENT` lines:

    gave-up    the library has discarded a connection, usually after a timeout
    acquired   the library has returned the lock
    pipelined  the contender has sent a command while another one on its connection had no reply
    renewed    the contender has given up on a shorter TTL, and then renewed the lock for longer
    held       the work is over, and the library still considers the lock valid
    done       the library has tried to release the lock

All contenders for a lock run in one driver, so the order of the lines is the order of the events. No clocks are compared.
"""

import json
import subprocess
import threading
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from raftlock_harness import environment


@dataclass(frozen=True)
class Contender:
    id: int
    lock: str
    #: Each new connection goes to a random one of these gateways.
    ports: list[int]
    #: 0 selects the library's default.
    timeout_ms: int
    #: After this time, the contender retries with default timeouts and backs off. Otherwise a slow machine might never catch up.
    impatient_ms: int
    #: Whether a connection that the library discards stays open, as behind a proxy.
    leaves_open: bool
    delay_ms: int
    hold_ms: int
    #: Whether it pipelines its commands with those of other contenders. Only the redlock-py driver has this and the next setting.
    shares_connection: bool = False
    #: Whether it acquires the lock immediately, and shortens the TTL `delay_ms` after its rival has started. It does not wait long for
    #: the reply. Then it renews the lock for the original TTL, and relies on that for `hold_ms`.
    shortens: bool = False


class Contenders:
    def __init__(self, command: Sequence[object]) -> None:
        words = [str(word) for word in command]
        self._process = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment())
        self._started: dict[int, Contender] = {}
        self._events: list[tuple[Contender, str]] = []
        threading.Thread(target=self._collect, daemon=True).start()

    def close(self) -> None:
        self._process.kill()
        self._process.wait()

    def start(self, contender: Contender) -> None:
        self._started[contender.id] = contender
        print(json.dumps(asdict(contender)), file=self._process.stdin, flush=True)

    def count(self, event: str) -> int:
        return sum(what == event for _, what in self._events)

    def are_shorteners_ready(self) -> bool:
        """Whether every contender that shortens has acquired its lock."""
        acquirers = {contender.id for contender, event in self._events if event == "acquired"}
        return all(contender.id in acquirers for contender in self._started.values() if contender.shortens)

    def running(self) -> int:
        assert self._process.poll() is None, f"{self._process.args!r} exited"
        return len(self._started) - self.count("done")

    def contended_locks(self) -> int:
        """The locks that several contenders have acquired, at least one of them for all of its work."""
        acquires = Counter(contender.lock for contender, event in self._events if event == "acquired")
        return len({contender.lock for contender, event in self._events if event == "held" and acquires[contender.lock] > 1})

    def overtaken(self) -> list[Contender]:
        """The contenders whose lock another one acquired while they held it."""
        last_acquirer: dict[str, Contender] = {}
        found = []
        for contender, event in self._events:
            if event == "acquired":
                last_acquirer[contender.lock] = contender
            elif event == "held" and last_acquirer[contender.lock] != contender:
                found.append(contender)
        return found

    def _collect(self) -> None:
        assert self._process.stdout
        for line in self._process.stdout:
            id, event = line.split()
            self._events.append((self._started[int(id)], event))
