"""A client library behind its driver: see tests/conformance/README.md."""

import os
import queue
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from .api import NAMESPACE
from .support import PATIENCE, Failed, check, in_background

#: The only endpoint that clients know, unless a scenario gives them others.
SERVICE = f"raftlock.{NAMESPACE}.svc:50051"


class Driver:
    def __init__(self, command: Sequence[str], env: Mapping[str, str], log: Path) -> None:
        with log.open("a") as file:
            env = {**os.environ, "RAFTLOCK_ENDPOINTS": SERVICE, **env}
            self._process = subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=file, text=True)
        self._lines: queue.Queue[str] = queue.Queue()
        in_background(self._read)
        self._expect("- ready")

    def ask(self, command: str, response: str) -> str:
        """Returns the rest of the next line, which must begin with `response`. So an unexpected `lost` fails the next command."""
        assert self._process.stdin
        print(command, file=self._process.stdin, flush=True)
        return self._expect(f"{command.split()[0]} {response}")

    def close(self) -> None:
        assert self._process.stdin
        self._process.stdin.close()
        self._process.wait(PATIENCE)

    def _read(self) -> None:
        for line in self._process.stdout or ():
            self._lines.put(line.strip())

    def _expect(self, start: str) -> str:
        try:
            line = self._lines.get(timeout=PATIENCE)
        except queue.Empty:
            raise Failed(f"the client did not print {start!r}") from None
        check(line.startswith(start), f"the client printed {line!r} instead of {start!r}")
        return line.removeprefix(start).strip()
