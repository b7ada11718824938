"""The load from which `benches/pgo` collects its profile. The compiler optimizes code that never runs here for size."""

import json
import os
import signal
import tempfile
from pathlib import Path
from typing import Any

from . import loads
from .clusters import Gateway, RaftLock
from .processes import HOST, STARTUP_SECS_MAX, WORK, Failure, log, output, wait_for

SECS = 3


class WithTls(RaftLock):
    def __init__(self, program: Path, certificates: Path) -> None:
        super().__init__(program)
        output(program, "cert", certificates, "--node=server")
        self.environment["RAFTLOCK_TLS"] = str(certificates / "server")

    def status(self, port: int) -> Any:
        try:
            return json.loads(cli(self, port, "status", "--json"))[0]
        except Failure as failure:
            raise OSError(failure) from None


def cli(cluster: RaftLock, port: int, *arguments: str) -> str:
    return output(cluster.program, *arguments, f"--endpoints={HOST}:{port}", env=cluster.environment)


def bench(cluster: RaftLock, port: int, workload: str, clients: str, *flags: str) -> None:
    log(f"training: {workload} with {clients} clients")
    cli(cluster, port, "bench", workload, f"--clients={clients}", f"--secs={SECS}", *flags)


def stop(cluster: RaftLock) -> None:
    """A process writes its profile only if it exits normally."""
    cluster.send_signal(signal.SIGTERM)
    if any(process.wait(STARTUP_SECS_MAX) for process in cluster.processes):
        raise Failure(f"a server failed during the training: {cluster.log_tail()}")


def restart(cluster: RaftLock) -> None:
    stop(cluster)
    stopped, cluster.processes = cluster.processes, []
    for process in stopped:
        assert isinstance(process.args, list)
        cluster.spawn(*process.args, env=cluster.environment)
    wait_for("the restart", lambda: all(cluster.status(port).get("ready") for port in cluster.ports))


def run(program: Path) -> None:
    # The caller's settings must not apply to these servers.
    for name in [name for name in os.environ if name.startswith("RAFTLOCK_")]:
        del os.environ[name]
    os.environ["RAFTLOCK_SNAPSHOT_LOG_BYTES"] = "8MiB"
    # An instrumented server is slow, and an election would fail the load generator.
    os.environ.update(RAFTLOCK_ELECTION_MIN="2s", RAFTLOCK_ELECTION_MAX="3s")

    with RaftLock(program, threads=1) as cluster:
        # One caller makes few requests, so it needs more time to count.
        for workload, clients in [("pairs", "1,1,1,1,8,256"), ("hot", "64"), ("mixed", "64"), ("renew", "5000")]:
            bench(cluster, cluster.leader(), workload, clients)
        for protocol in ("raftlock-stream", "raftlock-json"):
            log(f"training: {protocol} with many connections")
            cluster.protocol = protocol
            for connections in (1, 256, 256, 2048):
                loads.on_own_connections(cluster, "pairs", connections, SECS)
        bench(cluster, cluster.leader(), "held", "300000")
        restart(cluster)
        stop(cluster)

    # The gateway sends `Batch` calls, as the Go, JavaScript and Java clients do.
    with Gateway(program) as gateway:
        log("training: the Redis gateway")
        for callers in (1, 64):
            loads.on_peer(gateway, "pairs", callers, SECS)
        stop(gateway)

    # A production cluster has TLS and connection threads, and its followers forward requests.
    os.environ["RAFTLOCK_THREADS"] = "3"
    with tempfile.TemporaryDirectory(dir=WORK) as directory, WithTls(program, Path(directory)) as secure:
        for api in ("session", "unary"):
            bench(secure, secure.follower(), "pairs", "1,64", f"--api={api}")
        bench(secure, secure.leader(), "connections", "256")
        stop(secure)
