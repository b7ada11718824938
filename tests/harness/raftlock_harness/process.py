"""The binary under test, commands that run to completion, and processes that run in the background."""

import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

from .wait import WAIT_SECONDS, until

T = TypeVar("T")

ROOT = Path(__file__).resolve().parents[3]
RAFTLOCK = Path(os.environ.get("RAFTLOCK_PROGRAM") or ROOT / "target/debug/raftlock").absolute()


def environment(extra: Mapping[str, str] | None = None) -> dict[str, str]:
    """Has the binary under test in PATH, and only the log level of the caller's settings, which could name a real cluster."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("RAFTLOCK_") or name == "RAFTLOCK_LOG"}
    return {**inherited, "PATH": f"{RAFTLOCK.parent}{os.pathsep}{os.environ['PATH']}", **(extra or {})}


def attempt(
    *command: object, env: Mapping[str, str] | None = None, cwd: Path | None = None, stdin: str = "", limit: float = WAIT_SECONDS
) -> subprocess.CompletedProcess[str]:
    """Runs a command that may fail. `env` adds to the environment."""
    words = [str(word) for word in command]
    return subprocess.run(words, env=environment(env), cwd=cwd, input=stdin, capture_output=True, text=True, timeout=limit)


def run(
    *command: object, env: Mapping[str, str] | None = None, cwd: Path | None = None, stdin: str = "", limit: float = WAIT_SECONDS
) -> str:
    """Returns the stdout of a command that must succeed."""
    done = attempt(*command, env=env, cwd=cwd, stdin=stdin, limit=limit)
    assert done.returncode == 0, f"{' '.join(done.args)} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout


class Process:
    """A background process that can be restarted. Its stdout and stderr are appended to `log`. `Rig.start` creates it."""

    def __init__(self, command: Sequence[object], log: Path, cwd: Path, env: Mapping[str, str] | None) -> None:
        self._command, self.log, self._cwd, self._env = [str(word) for word in command], log, cwd, environment(env)
        self.start()

    def start(self) -> None:
        with self.log.open("ab") as log:
            self._child = subprocess.Popen(self._command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self._cwd, env=self._env)

    @property
    def pid(self) -> int:
        return self._child.pid

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def is_running(self) -> bool:
        return self._child.poll() is None

    def send_signal(self, number: signal.Signals) -> None:
        self._child.send_signal(number)

    def wait(self) -> int:
        """Returns the exit code."""
        return self._child.wait(WAIT_SECONDS)

    def terminate(self) -> int:
        """Returns the exit code."""
        self._child.terminate()
        return self.wait()

    def kill(self) -> None:
        self._child.kill()
        self.wait()

    @contextmanager
    def frozen(self) -> Iterator[None]:
        self.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.send_signal(signal.SIGCONT)

    @contextmanager
    def killed(self) -> Iterator[None]:
        self.kill()
        yield
        self.start()

    def wait_until(self, what: str, check: Callable[[], T | None]) -> T:
        """Like `until`, but fails immediately if the process exits. A connection error counts as false."""

        def check_while_running() -> T | None:
            assert self.is_running(), f"{' '.join(self._command)} exited:\n{self.output()}"
            try:
                return check()
            except OSError:
                return None

        return until(what, check_while_running)
