"""Helpers for testing code that uses locks: stub clients that need no server, and a real server for integration tests."""

from __future__ import annotations

import contextlib
import os
import re
import socket
import subprocess
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Self

from . import _raftlock
from ._aio import AsyncClient, AsyncLock
from ._base import ClientBase, LockT
from ._client import Client, Lock, result
from ._types import LockEvent, Unavailable

if TYPE_CHECKING:
    from collections.abc import Callable

    from ._base import Seconds

__all__ = ["AsyncStubClient", "Server", "StubClient"]

#: How long a server may take to start, in seconds. Generous enough for a heavily loaded machine.
START_LIMIT = 60


class _Stub(ClientBase[LockT]):
    def __init__(
        self,
        *,
        owner: str | None = None,
        default_ttl: Seconds = 30,
        default_max_hold: Seconds | None = None,
        on_event: Callable[[LockEvent], object] | None = None,
    ) -> None:
        """The arguments are those of `Client`. To make sure that `on_event` has received all events, close the stub."""
        self._settings = {"owner": owner, "default_ttl": default_ttl, "default_max_hold": default_max_hold, "on_event": on_event}
        self._use(_raftlock.Client(["stub:1"], owner=owner, default_ttl=default_ttl, default_max_hold=default_max_hold, stub=True))

    def deny(self, name: str) -> None:
        """Make requests for this lock fail immediately with `NotAcquired`, whatever their `wait`."""
        self._native.stub().deny(name)

    def grant(self, name: str) -> None:
        """Undo `deny`."""
        self._native.stub().grant(name)

    def lose(self, name: str) -> None:
        """Make the current holders of this lock lose it, with the cause `expired`."""
        self._native.stub().lose(name)

    def is_held(self, name: str) -> bool:
        """Return whether a guard holds this lock."""
        return self._native.stub().is_held(name)

    def __repr__(self) -> str:
        return f"{type(self).__name__}()"


class StubClient(_Stub[Lock], Client):
    """
    A `Client` that needs no server. It grants every request, with increasing fencing tokens, until you tell it to `deny` or `lose` a lock.

    Guards, `once`, `every`, `lead`, maximum hold times and the event hook work as usual, and `get` and `holds` report the stub's own grants.
    The stub provides no mutual exclusion and keeps no done marks, and `list`, `revoke` and `watch` fail. Use a `Server` to test those.
    """


class AsyncStubClient(_Stub[AsyncLock], AsyncClient):
    """An `AsyncClient` that needs no server. See `StubClient`."""


def _reserve_port(cleanup: contextlib.ExitStack, family: socket.AddressFamily, address: str) -> int:
    """A socket that does not listen reserves the port on Linux, and still lets the server listen on it."""
    reserved = cleanup.enter_context(socket.socket(family))
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind((address, 0))
    return int(reserved.getsockname()[1])


class Server:
    """
    A real single-server cluster on a free loopback port, with its data in a temporary directory. It does not use TLS, so unset
    `RAFTLOCK_TLS` before you create a client.

    >>> with Server() as server, raftlock.Client(server.endpoints) as client:
    ...     run_the_test(client)
    """

    #: The server's `host:port`, for `Client` or `RAFTLOCK_ENDPOINTS`.
    endpoints: str

    def __init__(self) -> None:
        """Run the `raftlock` binary from `$RAFTLOCK_PROGRAM` or `$PATH`, and wait until it is ready."""
        with contextlib.ExitStack() as cleanup:
            directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="raftlock-")))
            try:
                host, port = "127.0.0.1", _reserve_port(cleanup, socket.AF_INET, "127.0.0.1")
            except OSError:  # This host has no IPv4.
                host, port = "[::1]", _reserve_port(cleanup, socket.AF_INET6, "::1")
            self.endpoints = f"{host}:{port}"
            process = cleanup.enter_context(self._spawn(directory, host))
            cleanup.callback(process.kill)
            self._wait_until_ready(process, directory / "log")
            self._cleanup = cleanup.pop_all()

    def _spawn(self, directory: Path, host: str) -> subprocess.Popen[bytes]:
        program = os.environ.get("RAFTLOCK_PROGRAM") or "raftlock"
        command = [program, "serve", f"--data-dir={directory / 'data'}", "--allow-volatile-data", "--ballast=0"]
        command += [f"--listen={self.endpoints}", f"--peer-listen={host}:0", f"--http-listen={host}:0"]
        # The application's variables are not meant for this server.
        environment = {name: value for name, value in os.environ.items() if not re.fullmatch("RAFTLOCK_.*|NODE_ID|CLUSTER_NODES", name)}
        with (directory / "log").open("wb") as log:
            try:
                return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment)
            except FileNotFoundError:
                raise FileNotFoundError(f"cannot find {program!r}; install the raftlock binary or set RAFTLOCK_PROGRAM") from None

    def _wait_until_ready(self, process: subprocess.Popen[bytes], log: Path) -> None:
        # The native client ignores the environment. Each attempt is short, so that a server that has exited is noticed.
        probe = _raftlock.Client([self.endpoints], connect_timeout=0.5)
        deadline = time.monotonic() + START_LIMIT
        while process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(Unavailable):
                result(probe.get("ready"))
                return
        outcome = f"was not ready within {START_LIMIT}s" if process.returncode is None else f"exited with code {process.returncode}"
        raise RuntimeError(f"the raftlock server {outcome}: {log.read_text(errors='replace')}")

    def stop(self) -> None:
        """Kill the server and delete its data."""
        self._cleanup.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
