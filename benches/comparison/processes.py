"""Child processes, their CPU time, and ports for them."""

import contextlib
import http.client
import itertools
import os
import random
import resource
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, TypeVar

ROOT = Path(__file__).resolve().parents[2]
WORK = ROOT / "target/compare"
HOST = "127.0.0.1"
#: Below the ports that Linux assigns to outgoing connections, so none is taken between the probe and the server's bind.
#: The order is random, so that concurrent runs rarely probe the same port.
PORTS = itertools.cycle(random.sample(range(24000, 32000), 8000))
#: Three JVMs need about ten seconds to start on two cores.
STARTUP_SECS_MAX = 60

T = TypeVar("T")


class Failure(Exception):
    """A system cannot be built, started or measured."""


#: What a missing program, a dead server or a garbled response raises.
ERRORS = (Failure, OSError, ValueError, LookupError, subprocess.SubprocessError, http.client.HTTPException)


def log(message: str) -> None:
    print(time.strftime("%T"), message, file=sys.stderr, flush=True)


def raise_descriptor_limit() -> None:
    """Child processes inherit the limit."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def output(*command: object, timeout: float = 600, **options: Any) -> str:
    """Runs a command, and returns its stdout."""
    words = [str(word) for word in command]
    with subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, **options) as process:
        try:
            stdout, stderr = process.communicate(timeout=timeout)
        except subprocess.TimeoutExpired:
            raise Failure(f"{' '.join(words)} did not finish in {timeout:.0f} s") from None
        finally:
            kill(process)
    if process.returncode != 0:
        raise Failure(f"{' '.join(words)} exited with status {process.returncode}: {stderr[-1000:].strip()}")
    return str(stdout)


def free_ports(count: int) -> list[int]:
    def is_free(port: int) -> bool:
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind((HOST, port))
            return True
        return False

    return list(itertools.islice(filter(is_free, PORTS), count))


def wait_for(what: str, probe: Callable[[], T | None]) -> T:
    """Polls until `probe` returns a true value. Until a server listens, probes fail with OSError."""
    deadline = time.monotonic() + STARTUP_SECS_MAX
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if result := probe():
                return result
        time.sleep(0.03)
    raise Failure(f"waited {STARTUP_SECS_MAX} s for {what}")


def family(pid: int) -> Iterator[int]:
    """A process and its descendants."""
    yield pid
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            for child in children.read_text().split():
                yield from family(int(child))


def kill(process: subprocess.Popen[str]) -> None:
    """Kills a child process and its descendants."""
    if process.poll() is None:
        for pid in list(family(process.pid)):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    process.wait()


class CpuMeter:
    """The CPU time that some processes and their descendants have used since its creation."""

    def __init__(self, pids: Iterable[int]) -> None:
        self.pids = list(pids)
        self.before = self.read()

    def seconds(self) -> float:
        return sum(seconds - self.before.get(pid, 0) for pid, seconds in self.read().items())

    def read(self) -> dict[int, float]:
        times = {}
        for pid in itertools.chain.from_iterable(map(family, self.pids)):
            with contextlib.suppress(OSError):
                # The clock that clock_getcpuclockid(3) returns. /proc/PID/stat has a resolution of only 10 ms.
                times[pid] = time.clock_gettime(~pid << 3 | 2)
        return times


class MainThreadMeter(CpuMeter):
    """Counts only the main thread of each process."""

    def read(self) -> dict[int, float]:
        return {pid: int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e9 for pid in self.pids}
