"""Starts RaftLock servers, gateways and Redis servers on loopback, and kills them afterwards."""

import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self, TypeVar

from resp import Connection, Reply, Word

ROOT = Path(__file__).resolve().parents[2]
INSTALLED = ROOT / "target/redis"
RAFTLOCK = Path(os.environ.get("RAFTLOCK_PROGRAM", ROOT / "target/debug/raftlock")).resolve()
REDIS_SERVER = INSTALLED / "server/bin/redis-server"

#: Without the caller's RaftLock settings, which could point a test at a real cluster.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("RAFTLOCK_")}

#: Enough for an election or a Redis failover on a slow, busy machine.
WAIT_SECONDS_MAX = 60

#: How much of each log is printed after a failure.
LOG_LINES = 20

T = TypeVar("T")


def until(what: str, check: Callable[[], T | None]) -> T:
    """Polls until `check` returns a true value. A server that does not respond yet counts as false."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while time.monotonic() < deadline:
        with suppress(OSError):
            if found := check():
                return found
        time.sleep(0.05)
    raise TimeoutError(f"waited {WAIT_SECONDS_MAX} s for {what}")


@contextmanager
def reserved_ports(count: int) -> Iterator[list[int]]:
    with ExitStack() as stack:
        yield [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def free_ports(count: int) -> list[int]:
    with reserved_ports(count) as ports:
        return ports


def ask(port: int, *words: Word) -> Reply:
    """Sends one Redis command on a new connection."""
    with closing(Connection(port)) as connection:
        return connection.call(*words)


class Process:
    def __init__(self, command: Sequence[object], log: Path) -> None:
        self._command, self.log = [str(word) for word in command], log
        self.start()

    def start(self) -> None:
        with self.log.open("ab") as log:
            self._child = subprocess.Popen(self._command, stdout=log, stderr=log, cwd=self.log.parent, env=ENVIRONMENT)

    @property
    def pid(self) -> int:
        return self._child.pid

    def kill(self) -> None:
        self._child.kill()
        self._child.wait()

    def wait_until(self, what: str, check: Callable[[], T | None]) -> T:
        """Like `until`, but fails immediately if the process exits."""

        def check_while_running() -> T | None:
            assert self._child.poll() is None, f"{' '.join(self._command)} exited:\n{self.log.read_text()}"
            return check()

        return until(what, check_while_running)


@dataclass(frozen=True)
class Server:
    """A process and the port where it serves clients."""

    process: Process
    port: int

    @property
    def url(self) -> str:
        return f"redis://127.0.0.1:{self.port}"

    def call(self, method: str, **request: object) -> Any:
        """Calls the JSON API of a RaftLock server."""
        url, headers = f"http://127.0.0.1:{self.port}/raftlock.v1.{method}", {"content-type": "application/json"}
        without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with without_proxy.open(urllib.request.Request(url, json.dumps(request).encode(), headers), timeout=WAIT_SECONDS_MAX) as response:
            return json.load(response)


def wait_for_voters(servers: Sequence[Server]) -> None:
    def is_ready() -> bool:
        statuses = [server.call("Admin/Status") for server in servers]
        return all(status["ready"] and [member["role"] for member in status["members"]] == ["voter"] * 3 for status in statuses)

    servers[0].process.wait_until("three voters", is_ready)


class Rig:
    """Owns the processes that it starts, and their data and logs."""

    def __init__(self) -> None:
        self._dir = Path(tempfile.mkdtemp(prefix="raftlock-redis-"))
        self._processes: list[Process] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error: object, *_: object) -> None:
        for process in self._processes:
            process.kill()
            if error:
                print(f"--- end of the log of process {process.pid}", *process.log.read_text().splitlines()[-LOG_LINES:], sep="\n")
        shutil.rmtree(self._dir)

    def _start(self, dir: Path, *command: object) -> Process:
        self._processes.append(Process(command, dir / "log"))
        return self._processes[-1]

    def _new_dir(self) -> Path:
        return Path(tempfile.mkdtemp(dir=self._dir))

    def cluster(self, *options: str, peer_proxy: Callable[[int], int] = lambda port: port) -> list[Server]:
        """Starts three servers, named `n0` to `n2`. `peer_proxy` maps each one's peer port to the port that its peers dial."""
        with reserved_ports(9) as ports:
            seeds = [f"127.0.0.1:{peer_proxy(port)}" for port in ports[3:6]]
        shared = ["--seeds", ",".join(seeds), "--bootstrap-expect", 3, "--ballast", 0, "--allow-volatile-data", *options]
        servers = []
        for n in range(3):
            own = ["--node-name", f"n{n}", "--listen", f"127.0.0.1:{ports[n]}", "--peer-listen", f"127.0.0.1:{ports[3 + n]}"]
            # With port 0, a server could take a port that another is about to bind.
            own += ["--http-listen", f"127.0.0.1:{ports[6 + n]}", "--peer-advertise", seeds[n]]
            servers.append(Server(self._start(self._new_dir(), RAFTLOCK, "serve", "--data-dir", "data", *own, *shared), ports[n]))
        wait_for_voters(servers)
        return servers

    def gateway(self, servers: Sequence[Server], *options: object) -> Server:
        # A port chosen here stays the same when the gateway restarts.
        [port] = free_ports(1)
        endpoints = ",".join(f"127.0.0.1:{server.port}" for server in servers)
        process = self._start(self._new_dir(), RAFTLOCK, "redis", "--listen", f"127.0.0.1:{port}", "--endpoints", endpoints, *options)
        process.wait_until("the gateway to listen", lambda: "listening on " in process.log.read_text())
        return Server(process, port)

    def redis(self, config: str = "", *options: str) -> Server:
        """Starts Redis with its default settings, except for the lines in `config`."""
        dir, [port] = self._new_dir(), free_ports(1)
        (dir / "redis.conf").write_text(f"bind 127.0.0.1\nport {port}\n{config}\n")
        process = self._start(dir, REDIS_SERVER, dir / "redis.conf", *options)
        process.wait_until("Redis to start", lambda: ask(port, "PING").data == b"PONG")
        return Server(process, port)
