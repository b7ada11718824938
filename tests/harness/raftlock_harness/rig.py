"""Starts servers, clusters, gateways and other processes, and kills them afterwards."""

import http.client
import json
import socket
import ssl
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Self

from .process import RAFTLOCK, Process
from .wait import WAIT_SECONDS

LOOPBACK = "127.0.0.1"

#: Server options for tests that do not stop the leader: a busy machine then causes no election.
PATIENT_ELECTIONS = ("--heartbeat=300ms", "--election-min=1500ms", "--election-max=2500ms")

#: How much of each log is shown after a failure.
LOG_LINES = 20


@dataclass(frozen=True)
class Service:
    """A process and the address where it serves clients."""

    process: Process
    host: str
    port: int

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"


@dataclass(frozen=True)
class Server(Service):
    """A `raftlock serve` process."""

    name: str
    peer_port: int
    http_port: int
    #: How to connect, if the server requires TLS.
    tls: ssl.SSLContext | None

    def request(self, port: int, path: str, body: str | None = None) -> tuple[int, str]:
        """Sends a GET, or a POST if there is a JSON body. Returns the response's status and body."""
        connection = (
            http.client.HTTPSConnection(self.host, port, timeout=WAIT_SECONDS, context=self.tls)
            if self.tls
            else http.client.HTTPConnection(self.host, port, timeout=WAIT_SECONDS)
        )
        with closing(connection):
            connection.request("GET" if body is None else "POST", path, body, {"content-type": "application/json"})
            response = connection.getresponse()
            return response.status, response.read().decode()

    def call(self, method: str, **request: object) -> Any:
        """Calls the JSON API, for example `RaftLock/GetLock`."""
        status, response = self.request(self.port, f"/raftlock.v1.{method}", json.dumps(request))
        if status != 200:
            raise ConnectionError(f"{self.name}: {method} failed with status {status}: {response}")
        return json.loads(response)

    def wait_until_ready(self) -> None:
        self.process.wait_until(f"{self.name} is ready", lambda: self.request(self.http_port, "/readyz")[0] == 200)


class Cluster(list[Server]):
    @property
    def addresses(self) -> list[str]:
        return [server.address for server in self]

    @property
    def endpoints(self) -> str:
        """The value for `--endpoints` or RAFTLOCK_ENDPOINTS."""
        return ",".join(self.addresses)

    def leader(self) -> Server:
        """Waits until one of these servers is a ready leader."""

        def leads(server: Server) -> bool:
            status = server.call("Admin/Status")
            return bool(status["ready"] and status["node"]["role"] == "leader")

        return self[0].process.wait_until("a server leads", lambda: next(filter(leads, self), None))

    def wait_for_voters(self) -> None:
        """Waits until each server is ready, and knows all servers as voters."""

        def knows_voters(server: Server) -> bool:
            status = server.call("Admin/Status")
            return bool(status["ready"]) and [member["role"] for member in status["members"]] == ["voter"] * len(self)

        self[0].process.wait_until("all servers are ready voters", lambda: all(map(knows_voters, self)))

    @contextmanager
    def frozen(self) -> Iterator[None]:
        with ExitStack() as stack:
            for server in self:
                stack.enter_context(server.process.frozen())
            yield


class Rig:
    """Owns the processes that it starts, and their ports, data and logs. `dir` is their working directory."""

    #: The rigs that are not closed yet, so that a failed test can show their logs.
    active: ClassVar[list["Rig"]] = []

    def __init__(self, parent: Path | None = None, logs: Path | None = None) -> None:
        """`dir` is a temporary directory in `parent`. It also has the logs, unless `logs` names a directory to keep them in."""
        self._cleanup = ExitStack()
        self.dir = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="raftlock-", dir=parent)))
        self._logs = logs or self.dir
        self._processes: list[Process] = []
        Rig.active.append(self)
        self._cleanup.callback(Rig.active.remove, self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error: object, *_: object) -> None:
        if error:
            print(self.log_tails())
        self._cleanup.close()

    def log_tails(self) -> str:
        return "\n".join("\n".join([f"--- {each.log.name}", *each.output().splitlines()[-LOG_LINES:]]) for each in self._processes)

    def port(self, host: str = LOOPBACK) -> int:
        """Reserves a port for the life of the rig, so that no other program gets it while its server restarts."""
        # A socket that does not listen still lets a server with SO_REUSEADDR listen on its port.
        reserved = self._cleanup.enter_context(socket.socket())
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind((host, 0))
        return int(reserved.getsockname()[1])

    def start(self, name: str, *command: object, env: Mapping[str, str] | None = None) -> Process:
        """Starts any process. `name` is for its log, and `env` adds to its environment."""
        process = Process(command, self._logs / f"{name}.{len(self._processes)}.log", self.dir, env)
        self._processes.append(process)
        self._cleanup.callback(process.kill)
        return process

    def server(
        self,
        *options: object,
        name: str = "n1",
        host: str = LOOPBACK,
        ports: Sequence[int] = (),
        tls: ssl.SSLContext | None = None,
        wrap: Sequence[object] = (),
        binary: Path | str = RAFTLOCK,
    ) -> Server:
        """Starts a server without waiting for it. `ports` are its client, peer and HTTP ports. `wrap` precedes the command."""
        port, peer_port, http_port = ports or [self.port(host) for _ in range(3)]
        data = tempfile.mkdtemp(prefix=f"{name}-", dir=self.dir)
        own = [f"--node-name={name}", f"--data-dir={data}", "--allow-volatile-data", "--ballast=0"]
        own += [f"--listen={host}:{port}", f"--peer-listen={host}:{peer_port}", f"--http-listen={host}:{http_port}"]
        return Server(self.start(name, *wrap, binary, "serve", *own, *options), host, port, name, peer_port, http_port, tls)

    def cluster(self, *options: object, size: int = 3, peer_proxy: Callable[[int], int] = lambda port: port) -> Cluster:
        """Starts servers `n1`, `n2`, …, and waits until they are ready. `peer_proxy` maps a peer port to the port that the peers dial."""
        ports = [[self.port() for _ in range(3)] for _ in range(size)]
        seeds = [f"{LOOPBACK}:{peer_proxy(peer_port)}" for _, peer_port, _ in ports]
        shared = [f"--seeds={','.join(seeds)}", f"--bootstrap-expect={size}", *options]
        cluster = Cluster(self.server(f"--peer-advertise={seeds[n]}", *shared, name=f"n{n + 1}", ports=ports[n]) for n in range(size))
        for server in cluster:
            server.wait_until_ready()
        return cluster

    def gateway(self, servers: Sequence[Service], *options: object) -> Service:
        """Starts a Redis gateway, and waits until it listens."""
        port, endpoints = self.port(), ",".join(server.address for server in servers)
        process = self.start("gateway", RAFTLOCK, "redis", f"--listen={LOOPBACK}:{port}", f"--endpoints={endpoints}", *options)
        process.wait_until("the gateway listens", lambda: "listening on " in process.output())
        return Service(process, LOOPBACK, port)
