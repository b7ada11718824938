"""Starts RaftLock and each peer on loopback. Every system fsyncs a change before it responds."""

import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

from . import builds, tools
from .processes import HOST, WORK, Failure, free_ports, kill, output, wait_for

PROBE_SECS_MAX = 3


class Cluster:
    """Servers that run within a `with` block, in a temporary directory."""

    #: The name of its protocol in drivers/peers.
    protocol = ""
    #: Whether a load has failed, and so may have left locks behind.
    has_failed = False

    def __init__(self) -> None:
        self.processes: list[subprocess.Popen[str]] = []
        self.ports: list[int] = []

    def __enter__(self) -> Self:
        WORK.mkdir(parents=True, exist_ok=True)
        self.directory = Path(tempfile.mkdtemp(prefix="data-", dir=WORK))
        try:
            self.start()
        except Failure as failure:
            tail = self.log_tail()
            self.__exit__()
            raise Failure(f"{failure} {tail}") from None
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes:
            kill(process)
        shutil.rmtree(self.directory, ignore_errors=True)

    def start(self) -> None:
        """Returns when the cluster accepts writes."""
        raise NotImplementedError

    def targets(self) -> list[int]:
        """The ports that get the load."""
        return self.ports

    def connections(self, workload: str, callers: int) -> int:
        return len(self.targets())

    def follower(self) -> int:
        return min(set(self.ports) - set(self.targets()))

    def followers_first(self) -> list[int]:
        return [*sorted(set(self.ports) - set(self.targets())), *self.targets()]

    def writes(self) -> int:
        """The servers' own count of changes."""
        raise NotImplementedError

    def is_serving(self) -> bool:
        return all(process.poll() is None for process in self.processes)

    def log_tail(self) -> str:
        log = self.directory / "log"
        exits = "".join(f" A server exited with status {status}." for process in self.processes if (status := process.poll()) is not None)
        return (log.read_text(errors="replace")[-500:] if log.exists() else "") + exits

    def spawn(self, *command: object, **options: Any) -> None:
        with (self.directory / "log").open("a") as log:
            words = list(map(str, command))
            process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self.directory, text=True, **options)
        self.processes.append(process)

    def pids(self) -> list[int]:
        return [process.pid for process in self.processes]

    def send_signal(self, number: int) -> None:
        for process in self.processes:
            process.send_signal(number)


class RaftLock(Cluster):
    protocol = "raftlock-stream"
    server_flags: Sequence[str] = ()

    def __init__(self, program: Path, protocol: str = "", threads: int | None = None) -> None:
        super().__init__()
        self.program, self.protocol = program, protocol or self.protocol
        self.environment = os.environ | ({"RAFTLOCK_THREADS": str(threads)} if threads else {})

    def start(self) -> None:
        self.ports = free_ports(3)
        peers = [f"{HOST}:{port}" for port in free_ports(3)]
        for number, (port, peer) in enumerate(zip(self.ports, peers, strict=True)):
            flags = [f"--node-name=n{number}", f"--data-dir=n{number}", f"--listen={HOST}:{port}", f"--http-listen={HOST}:0"]
            flags += [f"--peer-listen={peer}", f"--peer-advertise={peer}", f"--seeds={','.join(peers)}"]
            self.spawn(self.program, "serve", *flags, *self.server_flags, "--bootstrap-expect=3", "--ballast=0", env=self.environment)
        wait_for("RaftLock to be ready", lambda: all(self.status(port).get("ready") for port in self.ports))

    def connect(self, port: int) -> http.client.HTTPConnection:
        return http.client.HTTPConnection(HOST, port, timeout=PROBE_SECS_MAX)

    def status(self, port: int) -> Any:
        with contextlib.closing(self.connect(port)) as connection:
            return call(connection, "Admin/Status", {})

    def leader(self) -> int:
        def probe() -> int | None:
            return next((port for port in self.ports if self.status(port)["node"]["role"] == "leader"), None)

        return wait_for("a RaftLock leader", probe)

    def targets(self) -> list[int]:
        return [self.leader()]

    def writes(self) -> int:
        return int(self.status(self.leader())["counters"]["commands"])


class Gateway(RaftLock):
    """`raftlock redis` in front of three servers. Its CPU time counts as server time."""

    protocol = "gateway"

    def start(self) -> None:
        super().start()
        (self.port,) = free_ports(1)
        self.spawn(self.program, "redis", f"--listen={HOST}:{self.port}", f"--endpoints={HOST}:{self.leader()}")
        wait_for("the gateway", lambda: ask(self.port, b"*1\r\n$4\r\nPING\r\n") == b"+PONG\r\n")

    def targets(self) -> list[int]:
        return [self.port]

    def connections(self, workload: str, callers: int) -> int:
        """Like a library with a connection pool, such as redis-py."""
        return callers


class Floor(Cluster):
    protocol = "floor"

    def start(self) -> None:
        leader, *followers = free_ports(3)
        for port in followers:
            self.spawn(builds.floor_server(), f"{port}.db", port)
        self.spawn(builds.floor_server(), "leader.db", leader, *followers)
        self.ports = [leader]
        wait_for("the floor", lambda: ask(leader, bytes(32)))


class Etcd(Cluster):
    protocol = "etcd"

    def start(self) -> None:
        self.ports, self.http_ports = free_ports(3), free_ports(3)
        peers = [f"http://{HOST}:{port}" for port in free_ports(3)]
        members = ",".join(f"n{number}={peer}" for number, peer in enumerate(peers))
        # With a separate port for HTTP, gRPC needs no multiplexer in front of it. Older versions can only move their metrics.
        is_recent = tools.numbers(tools.version("etcd")) >= (3, 5, 8)
        http_flag = "--listen-client-http-urls" if is_recent else "--listen-metrics-urls"
        for number, peer in enumerate(peers):
            url = f"http://{HOST}:{self.ports[number]}"
            flags = [f"--name=n{number}", f"--data-dir=n{number}", f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
            flags += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}", f"--initial-cluster={members}"]
            self.spawn("etcd", *flags, f"{http_flag}=http://{HOST}:{self.http_ports[number]}", "--logger=zap", "--log-level=error")
        self.targets()

    def metric(self, port: int, name: bytes) -> int:
        page = ask(self.http_ports[self.ports.index(port)], b"GET /metrics HTTP/1.0\r\n\r\n", until=b"\ngo_threads ")
        return number_after(name + b" ", page)

    def targets(self) -> list[int]:
        return wait_for("an etcd leader", lambda: [port for port in self.ports if self.metric(port, b"etcd_server_is_leader")])

    def writes(self) -> int:
        return self.metric(self.targets()[0], b"etcd_debugging_mvcc_current_revision")


class ZooKeeper(Cluster):
    protocol = "zookeeper"
    #: The fastest settings that we found for two cores. None affects durability.
    TUNING = (
        "commitProcessor.maxCommitBatchSize=1000",
        "commitProcessor.numWorkerThreads=0",
        "nio.numWorkerThreads=0",
        "digest.enabled=false",
    )

    def start(self) -> None:
        self.ports = free_ports(3)
        members = {f"server.{number}": "{}:{}:{}".format(HOST, *free_ports(2)) for number in (1, 2, 3)}
        java = ["java", "-Xms1g", "-Xmx3g", "-XX:+UseParallelGC", "-XX:+ExitOnOutOfMemoryError"]
        java += ["-Dorg.slf4j.simpleLogger.defaultLogLevel=error", *(f"-Dzookeeper.{setting}" for setting in self.TUNING)]
        for number, port in enumerate(self.ports, 1):
            data = self.directory / f"n{number}"
            data.mkdir()
            (data / "myid").write_text(str(number))
            settings = {
                "dataDir": data,
                "clientPort": port,
                "clientPortAddress": HOST,
                "maxClientCnxns": 0,
                # An hour, so that a pause causes no election.
                "tickTime": 2000,
                "initLimit": 1800,
                "syncLimit": 1800,
                "admin.enableServer": "false",
                "4lw.commands.whitelist": "srvr",
                "metricsProvider.className": "org.apache.zookeeper.metrics.impl.NullMetricsProvider",
            }
            (data / "zoo.cfg").write_text("".join(f"{key}={value}\n" for key, value in (settings | members).items()))
            self.spawn(*java, "-cp", tools.ZOOKEEPER_CLASSPATH, "org.apache.zookeeper.server.quorum.QuorumPeerMain", data / "zoo.cfg")
        wait_for("all ZooKeeper servers", self.is_serving)

    def is_serving(self) -> bool:
        with contextlib.suppress(OSError):
            return all("Mode: " in self.status(port) for port in self.ports)
        return False

    def status(self, port: int) -> str:
        return ask(port, b"srvr", until=b"Node count").decode()

    def targets(self) -> list[int]:
        return wait_for("a ZooKeeper leader", lambda: [port for port in self.ports if "Mode: leader" in self.status(port)])

    def connections(self, workload: str, callers: int) -> int:
        return callers if workload == "hot" else 1

    def writes(self) -> int:
        return number_after(b"Zxid: ", self.status(self.targets()[0]).encode())

    def requests_to_leader(self) -> int:
        """Does not count the requests that followers forward."""
        return number_after(b"Received: ", self.status(self.targets()[0]).encode())


class Redlock(Cluster):
    """Three independent Redis servers."""

    protocol = "redlock"

    def start(self) -> None:
        self.ports = free_ports(3)
        for port in self.ports:
            (self.directory / str(port)).mkdir()
            durability = ["--save", "", "--appendonly", "yes", "--appendfsync", "always"]
            self.spawn("redis-server", "--bind", HOST, "--port", port, "--dir", port, *durability)
        wait_for("Redis", lambda: all(ask(port, b"PING\r\n") == b"+PONG\r\n" for port in self.ports))

    def writes(self) -> int:
        """A change needs only two of the servers."""
        pages = (ask(port, b"INFO persistence\r\n", until=b"aof_enabled") for port in self.ports)
        return sum(number_after(b"rdb_changes_since_last_save:", page) for page in pages) // 2


class PostgreSQL(Cluster):
    protocol = "postgresql"
    #: More callers share connections, as they would through a pool.
    CONNECTIONS_MAX = 64

    def start(self) -> None:
        # PostgreSQL refuses to run as root.
        user = "postgres" if os.geteuid() == 0 else None
        if user:
            shutil.chown(self.directory, user)
        primary, standby = free_ports(2)
        self.ports = [primary]
        output(
            tools.postgresql("initdb"),
            "--no-sync",
            "--auth=trust",
            "--username=postgres",
            "--locale=C",
            "n0",
            cwd=self.directory,
            user=user,
        )
        with (self.directory / "n0/postgresql.conf").open("a") as settings:
            settings.write(f"listen_addresses='{HOST}'\nunix_socket_directories=''\nshared_buffers=256MB\nmax_connections=300\n")
        self.spawn(tools.postgresql("postgres"), "-D", "n0", "-p", primary, "-c", "synchronous_standby_names=*", user=user)
        wait_for("PostgreSQL", lambda: self.answers("SELECT 1", "1"))
        backup = ["--pgdata=n1", "--write-recovery-conf", "--no-sync", "--checkpoint=fast"]
        output(tools.postgresql("pg_basebackup"), *self.address(), *backup, cwd=self.directory, user=user)
        self.spawn(tools.postgresql("postgres"), "-D", "n1", "-p", standby, user=user)
        wait_for("the standby", lambda: self.answers("SELECT sync_state FROM pg_stat_replication", "sync"))
        # Sparse pages keep updates on the same page, and callers off each other's pages.
        self.sql(
            "CREATE TABLE locks(name text PRIMARY KEY, owner text, token bigint DEFAULT 0, until timestamptz) WITH (fillfactor=10);"
            "INSERT INTO locks(name) SELECT 'lock' || to_char(n, 'FM0000') FROM generate_series(0, 1023) n; ANALYZE locks; CHECKPOINT"
        )

    def __exit__(self, *_: object) -> None:
        # An immediate shutdown frees the shared memory, which SIGKILL would leak.
        self.send_signal(signal.SIGQUIT)
        for process in self.processes:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(PROBE_SECS_MAX)
        super().__exit__()

    def connections(self, workload: str, callers: int) -> int:
        return min(callers, self.CONNECTIONS_MAX)

    def address(self) -> list[str]:
        return [f"--host={HOST}", f"--port={self.ports[0]}", "--username=postgres"]

    def sql(self, statements: str) -> str:
        return output(tools.postgresql("psql"), *self.address(), "-XqAtc", statements, timeout=60).strip()

    def answers(self, query: str, expected: str) -> bool:
        with contextlib.suppress(Failure):
            return self.sql(query) == expected
        return False


def call(connection: http.client.HTTPConnection, method: str, request: dict[str, object]) -> Any:
    """A JSON call to RaftLock. Returns the response, or the error's body."""
    # As bytes, the body is sent in one segment with the headers.
    connection.request("POST", f"/raftlock.v1.{method}", json.dumps(request).encode(), {"content-type": "application/json"})
    return json.load(connection.getresponse())


def ask(port: int, request: bytes, until: bytes = b"") -> bytes:
    with socket.create_connection((HOST, port), timeout=PROBE_SECS_MAX) as server:
        server.sendall(request)
        response = server.recv(65536)
        while until not in response and (more := server.recv(65536)):
            response += more
        return response


def number_after(label: bytes, text: bytes) -> int:
    """Reads a counter from a status page. Prometheus may print an exponent, and ZooKeeper prints hexadecimal."""
    (number,) = re.findall(rb"\n" + label + rb"(\S+)", text)
    return int(number, 16) if number.startswith(b"0x") else int(float(number))
