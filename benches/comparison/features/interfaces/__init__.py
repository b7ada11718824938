"""The ways to use a lock, behind the same methods. A method raises NotImplementedError if its interface lacks the feature."""

import contextlib
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Self

from ...builds import Command
from ...processes import Failure, kill
from ..stages import Stage

#: A lock's options, as in the conformance suite: tests/conformance/README.md.
Options = Mapping[str, str | int]

#: The retention period of a done mark, and the period of a job.
KEEP_MS = 600_000


@dataclass
class Held:
    names: Sequence[str]
    tokens: Sequence[str]
    #: The owner name, or the ID of a driver's command.
    owner: str = "bench"


class Interface(contextlib.ExitStack):
    """Keeps its processes and connections within a `with` block."""

    def __init__(self, stage: Stage, environment: Mapping[str, str]) -> None:
        super().__init__()
        self.stage, self.environment = stage, environment

    def configured(self, environment: Mapping[str, str]) -> Self:
        """A new client, with these environment variables."""
        raise NotImplementedError

    def acquire(self, names: Sequence[str], options: Options) -> Held | None:
        """Returns None if a lock is busy."""
        raise NotImplementedError

    def release(self, held: Held) -> None:
        raise NotImplementedError

    def hold(self, names: Sequence[str], options: Options) -> Held:
        if held := self.acquire(names, options):
            return held
        raise Failure(f"{names[0]} is busy")

    def pair(self, names: Sequence[str], options: Options) -> None:
        self.release(self.hold(names, options))

    def enqueue(self, name: str, count: int) -> Callable[[], None]:
        """Starts pairs on a held lock. Returns a function that waits until all have completed."""
        raise NotImplementedError

    def job(self, kind: str, name: str) -> bool:
        """Runs empty work with `once`, `every` or `lead`. Returns False if the work was skipped."""
        raise NotImplementedError

    def extend(self, held: Held, ttl_ms: int) -> None:
        raise NotImplementedError

    def remaining(self, held: Held) -> None:
        raise NotImplementedError

    def annotate(self, held: Held, value: str) -> None:
        raise NotImplementedError

    def finish(self, held: Held) -> None:
        raise NotImplementedError

    def get(self, name: str) -> None:
        raise NotImplementedError

    def holds(self, name: str, token: str) -> None:
        raise NotImplementedError

    def list_locks(self, prefix: str) -> int:
        """Returns the number of locks."""
        raise NotImplementedError

    def revoke(self, name: str, token: str) -> None:
        raise NotImplementedError

    def revoke_all(self, prefix: str, port: int) -> None:
        raise NotImplementedError

    def watch(self, name: str) -> Iterator[object]:
        """Yields the state of a held lock, and then each change."""
        raise NotImplementedError

    def watch_all(self, prefix: str) -> Iterator[object]:
        """Yields the state of each lock, and then each change."""
        raise NotImplementedError


@contextlib.contextmanager
def running(command: Command, environment: Mapping[str, str] | None = None) -> Iterator[subprocess.Popen[str]]:
    """A process with pipes for its stdin and stdout, which is killed if it outlives the `with` block."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment) as process:
        try:
            yield process
        finally:
            kill(process)


def read_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout
    if line := process.stdout.readline():
        return str(line)
    raise Failure(f"{process.args!r} exited with status {process.wait()}")
