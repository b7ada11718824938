"""
Runs an application on several hosts that share one server, and controls their work.

An application's work consists of steps. A step appends `HOST starts STEP` to the file `events`, waits until the test lets it finish, and
appends `HOST ends STEP`. A test therefore decides what happens during a step, and asserts the order of events.
A blocking step in Python can also hang or fail, and appends `overlaps` instead of `starts` if another process is running it.
"""

import json
import os
import signal
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPConnection
from typing import Any, Literal, TypeVar

from projects import Command
from raftlock_harness import PATIENT_ELECTIONS, WAIT_SECONDS, Process, Rig, run, until
from raftlock_harness.rig import LOOPBACK
from snippets import Snippet

Row = TypeVar("Row", bound=Snippet)

#: The first two hang forever. `error` raises an exception when the step may finish.
Fault = Literal["sleep", "deadlock", "error"]


class Request:
    """A POST that has been sent. Its response is read later, or never."""

    def __init__(self, connection: HTTPConnection, path: str) -> None:
        self._connection = connection
        connection.request("POST", path, headers={"connection": "close"})

    def response(self) -> tuple[int, str]:
        response = self._connection.getresponse()
        return response.status, response.read().decode()

    def status(self) -> int:
        return self.response()[0]

    def time_out(self) -> None:
        """Closes the connection, which is all that a server sees of a caller's timeout."""
        self._connection.close()


@dataclass(frozen=True)
class Host:
    process: Process
    #: For an application that serves HTTP.
    port: int

    def wait_for_output(self, text: str, times: int = 1) -> None:
        self.process.wait_until(f"the host prints {text!r} {times} times", lambda: self.process.output().count(text) >= times)

    def wait_for_loss(self) -> None:
        """Every client logs a warning after it has signaled the loss of a lock. The host may then exit."""
        until("the host reports the loss", lambda: "lost" in self.process.output())


class Deployment:
    def __init__(self, rig: Rig, built: Callable[[str], Command], cleanup: ExitStack) -> None:
        self.rig, self._built, self._cleanup = rig, built, cleanup
        self._server = rig.cluster(*PATIENT_ELECTIONS, size=1)[0]
        self.env = {"RAFTLOCK_ENDPOINTS": self._server.address}

        self._events = rig.dir / "events"
        self._events.touch()

    def start(self, name: str, language: str, arguments: str) -> Host:
        """Starts an application without waiting for it. `{port}` in its arguments stands for a free port."""
        port = self.rig.port()
        command = [*self._built(language), *arguments.format(port=port).split()]
        process = self.rig.start(name, "setsid", *command, env={**self.env, "HOST": name})
        self._cleanup.callback(kill_with_workers, process)
        return Host(process, port)

    def post(self, host: Host, path: str) -> Request:
        """Waits until the host listens, and sends a request."""
        connection = self._cleanup.enter_context(closing(HTTPConnection(LOOPBACK, host.port, timeout=WAIT_SECONDS)))

        def connect() -> bool:
            connection.connect()
            return True

        host.process.wait_until("the host listens", connect)
        return Request(connection, path)

    def events(self) -> list[str]:
        return self._events.read_text().splitlines()

    def wait_for(self, event: str) -> None:
        until(event, lambda: event in self.events())

    def let_finish(self, step: str) -> None:
        """Applies to all hosts, and to later runs of the step."""
        (self.rig.dir / f"finish-{step}").touch()

    @contextmanager
    def fault(self, step: str, fault: Fault) -> Iterator[None]:
        """Applies to the runs of the step that start inside the block."""
        self.write(f"fault-{step}", fault)
        yield
        (self.rig.dir / f"fault-{step}").unlink()

    def outage(self) -> AbstractContextManager[None]:
        return self._server.process.frozen()

    @contextmanager
    def server_down(self) -> Iterator[None]:
        """Unlike in `outage`, connections are refused, so no request is left to be executed afterward."""
        with self._server.process.killed():
            yield
        self._server.wait_until_ready()

    def revoke_now(self, lock: str) -> None:
        """The holder finds out at its next renewal."""
        run("raftlock", "revoke", lock, "--now", env=self.env)

    def shorten(self, **seconds: float | None) -> None:
        """Sets the times in `projects.TIMES` for the hosts that start from now on. The other times are as shipped."""
        self.env["TIMES"] = json.dumps({name: value for name, value in seconds.items() if value is not None})

    def write(self, name: str, text: str) -> None:
        """Replaces a file atomically, because an application may be reading it."""
        draft = self.rig.dir / "draft"
        draft.write_text(text)
        draft.replace(self.rig.dir / name)

    def holders(self, lock: str) -> list[Any]:
        return list(self._state(lock)["holders"])

    def holder_pid(self, lock: str) -> int:
        """Relies on the default owner, which is `HOSTNAME:PID`."""
        [holder] = self.holders(lock)
        return int(holder["owner"].rpartition(":")[2])

    def wait_until_free(self, lock: str) -> None:
        """A done mark counts as a holder."""
        self._server.process.wait_until(f"{lock} is free", lambda: not self.holders(lock))

    def wait_for_waiters(self, lock: str, count: int) -> None:
        until(f"{lock} has {count} waiters", lambda: len(self.waiters(lock)) == count)

    def waiters(self, lock: str) -> list[Any]:
        return list(self._state(lock)["waiters"])

    def _state(self, lock: str) -> Any:
        return self._server.call("RaftLock/GetLock", resource_id=lock)


class SideBySide:
    """Runs a check on all rows of a table concurrently, so that their waits overlap. Each row has its own deployment."""

    def __init__(self, built: Callable[[str], Command]) -> None:
        self._built = built

    def __call__(self, check: Callable[[Deployment, Row], None], rows: Mapping[str, Row]) -> None:
        # A compiler could starve the rows that have already started.
        for row in rows.values():
            self._built(row.language)

        with ThreadPoolExecutor(len(rows)) as threads:
            runs = {name: threads.submit(self._run, check, name, row) for name, row in rows.items()}

        failures = {name: error for name, finished in runs.items() if (error := finished.exception())}
        if failures:
            raise BaseExceptionGroup(f"failed for {', '.join(failures)}", list(failures.values()))

    def _run(self, check: Callable[[Deployment, Row], None], name: str, row: Row) -> None:
        with ExitStack() as cleanup:
            rig = cleanup.enter_context(Rig())
            try:
                check(Deployment(rig, self._built, cleanup), row)
            except Exception as error:
                error.add_note(f"in the row {name}")
                raise


def kill_with_workers(process: Process) -> None:
    """The rig kills only the process that it started, but gunicorn and Celery fork."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
