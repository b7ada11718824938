"""Runs a load generator against a cluster, and measures the servers' CPU time meanwhile. drivers/README.md describes the generators."""

import contextlib
import json
import math
import subprocess
import tempfile
import threading
from pathlib import Path
from typing import Self

from . import builds
from .clusters import Cluster, RaftLock
from .processes import HOST, WORK, CpuMeter, Failure, MainThreadMeter, kill, output

RENEWED_LOCKS = 10_000
#: Each lock is renewed after a third of its 30 s TTL.
RENEWALS_PER_SEC = RENEWED_LOCKS / 10
MANY_LOCKS = 1_000_000
#: Beyond a run's duration, for acquiring locks before it and for draining queues after it.
SLACK_SECS = 90

#: The results of one run. `value` is the one that its cell is about.
Figures = dict[str, float]


class Driver:
    """A load generator's process, within a `with` block."""

    def __init__(self, command: builds.Command) -> None:
        self.command = command

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            self.stderr = stack.enter_context(tempfile.TemporaryFile("w+"))
            pipe = subprocess.PIPE
            self.process = stack.enter_context(subprocess.Popen(self.command, stdin=pipe, stdout=pipe, stderr=self.stderr, text=True))
            stack.callback(kill, self.process)
            self.stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.stack.close()

    def has_exited(self) -> bool:
        return self.process.poll() is not None

    def send(self, workload: str, count: int, seconds: float, port: int) -> None:
        assert self.process.stdin
        print(workload, count, seconds, f"{HOST}:{port}", file=self.process.stdin, flush=True)

    def await_start(self, seconds: float) -> None:
        if (line := self.read_line(seconds + SLACK_SECS)) != "start":
            raise Failure(f"the load generator printed {line!r}")

    def observe(self, cluster: Cluster, seconds: float, leader: int | None = None) -> Figures:
        """Waits for the end of the run that has just started. `leader` is the process ID of a server to measure separately."""
        meters = {"server_cpu_s": CpuMeter(cluster.pids()), "client_cpu_s": CpuMeter([self.process.pid])}
        if leader:
            meters |= {"leader_cpu_s": CpuMeter([leader]), "main_thread_cpu_s": MainThreadMeter([leader])}
        printed = dict(zip(("count", "secs"), map(float, self.read_line(seconds + SLACK_SECS).split()), strict=True))
        return printed | {name: meter.seconds() for name, meter in meters.items()}

    def finish(self) -> None:
        """Lets the generator close its sessions."""
        self.process.communicate(timeout=SLACK_SECS)

    def read_line(self, timeout: float) -> str:
        assert self.process.stdout
        watchdog = threading.Timer(timeout, self.process.kill)
        watchdog.start()
        try:
            line: str = self.process.stdout.readline()
        finally:
            watchdog.cancel()
        if not line:
            status = self.process.wait()
            self.stderr.seek(0)
            raise Failure(f"the load generator failed or timed out, with status {status}: {self.stderr.read(1000).strip()}")
        return line.strip()


def rate(run: Figures) -> Figures:
    if not run["count"]:
        raise Failure("no pair was completed")
    return run | {"value": run["count"] / run["secs"], "server_us_per_pair": run["server_cpu_s"] / run["count"] * 1e6}


def on_peer(cluster: Cluster, workload: str, callers: int, seconds: float) -> Figures:
    return generate(cluster, workload, callers, seconds, cluster.connections(workload, callers), cluster.targets())


def on_own_connections(cluster: Cluster, workload: str, callers: int, seconds: float) -> Figures:
    """Each caller has its own connection to each server that gets the load."""
    ports = cluster.targets()
    leader = cluster.pids()[cluster.ports.index(ports[0])] if isinstance(cluster, RaftLock) else None
    run = generate(cluster, workload, callers, seconds, callers * len(ports), ports, leader)
    if cluster.targets() != ports:
        raise Failure("the leader changed during the run")
    return run


def generate(
    cluster: Cluster, workload: str, callers: int, seconds: float, connections: int, ports: list[int], leader: int | None = None
) -> Figures:
    """Runs the load generator in C."""
    with Driver([builds.peer_load(), *map(str, [cluster.protocol, workload, callers, seconds, connections, *ports])]) as driver:
        driver.await_start(seconds)
        run = driver.observe(cluster, seconds, leader)
        driver.finish()
    return rate(run)


def through_client(driver: Driver, cluster: RaftLock, port: int, workload: str, callers: int, seconds: float) -> Figures:
    driver.send(workload, callers, seconds, port)
    driver.await_start(seconds)
    return rate(driver.observe(cluster, seconds))


def through_rust(client: Path, cluster: RaftLock, workload: str, callers: int, seconds: float) -> Figures:
    flags = [f"--endpoints={HOST}:{cluster.leader()}", f"--clients={callers}", f"--secs={math.ceil(seconds)}", "--json"]
    servers = CpuMeter(cluster.pids())
    row = json.loads(output(client, "bench", workload, *flags, timeout=seconds + SLACK_SECS))
    return rate({"count": row["ops"], "secs": row["secs"], "server_cpu_s": servers.seconds(), "client_cpu_s": row["cpu_s_client"]})


def hold(command: builds.Command, cluster: RaftLock, port: int, seconds: float) -> Figures:
    """Holds RENEWED_LOCKS locks. `value` is the servers' CPU usage in cores, and `count` the number of locks that are still held."""
    with Driver(command) as driver:
        driver.send("hold", RENEWED_LOCKS, seconds, port)
        leader = cluster.leader()
        driver.await_start(seconds)
        before = cluster.status(leader)["counters"]
        run = driver.observe(cluster, seconds)
        after = cluster.status(leader)["counters"]
    work = {name: (int(after[name]) - int(before[name])) / run["secs"] for name in ("commands", "renewals", "batches")}
    rates = {"renewals_per_s": work["commands"] + work["renewals"], "commits_per_s": work["batches"]}
    return run | rates | {"value": run["server_cpu_s"] / run["secs"]}


def local_bench(program: Path, workload: str, figure: str, count: int = MANY_LOCKS) -> float:
    """One figure of a `raftlock bench` that starts its own servers."""
    WORK.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="data-", dir=WORK) as directory:
        row = output(program, "bench", workload, "--local=3", f"--clients={count}", "--secs=1", "--json", cwd=directory)
    return float(json.loads(row)[figure])
