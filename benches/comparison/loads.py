"""Runs a load generator against a cluster, and measures the servers' CPU time meanwhile. drivers/README.md describes the generators."""

import contextlib
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Self

from . import builds
from .clusters import Cluster, RaftLock, ZooKeeper
from .processes import HOST, CpuMeter, Failure, MainThreadMeter, kill

RENEWED_LOCKS = 10_000
#: Beyond a run's duration, for acquiring locks before it and for draining queues after it.
SLACK_SECS = 90
#: A new RaftLock server is slower until its WAL has reached its full size, which takes about 1,000 consecutive pairs.
WARM_PAIRS, WARM_SECS_MAX = 1_100, 10
#: The warm-up of a kept client. Ours look for the leader after 100 grants, and their callers then need connections to it.
SETTLE_PAIRS, SETTLE_PAIRS_PER_CALLER = 300, 5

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

    def send(self, workload: str, count: int, seconds: float, ports: list[int]) -> None:
        assert self.process.stdin
        print(workload, count, seconds, ",".join(f"{HOST}:{port}" for port in ports), file=self.process.stdin, flush=True)

    def await_start(self, seconds: float) -> None:
        if (line := self.read_line(seconds + SLACK_SECS)) != "start":
            raise Failure(f"the load generator printed {line!r}")

    def observe(self, cluster: Cluster, seconds: float, leader: int | None = None) -> Figures:
        """Waits for the end of the run that has just started. `leader` is the process ID of a server to measure separately."""
        meters = {"server": CpuMeter(cluster.pids()), "client": CpuMeter([self.process.pid])}
        if leader:
            meters["main_thread"] = MainThreadMeter([leader])
        count, secs = map(float, self.read_line(seconds + SLACK_SECS).split())
        if not count:
            raise Failure("no pair was completed")
        cpu_per_pair = {f"{name}_us": meter.seconds() / count * 1e6 for name, meter in meters.items()}
        return {"value": count / secs, "count": count} | cpu_per_pair

    def finish(self) -> str:
        """Lets the generator close its sessions, and returns what it prints then."""
        return self.process.communicate(timeout=SLACK_SECS)[0]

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


def on_peer(cluster: Cluster, workload: str, callers: int, seconds: float) -> Figures:
    return generate(cluster, workload, callers, seconds, cluster.connections(workload, callers), cluster.targets())[0]


def warm_servers(cluster: Cluster, pairs: float = WARM_PAIRS) -> None:
    deadline = time.monotonic() + WARM_SECS_MAX
    while pairs > 0 and time.monotonic() < deadline:
        pairs -= on_peer(cluster, "pairs", 1, 0.25)["count"]


def on_own_connections(cluster: Cluster, workload: str, callers: int, seconds: float) -> Figures:
    """Each caller has its own connection to each server that gets the load."""
    ports = cluster.targets()
    leader = cluster.pids()[cluster.ports.index(ports[0])] if isinstance(cluster, RaftLock) else None
    return generate(cluster, workload, callers, seconds, callers * len(ports), ports, leader)[0]


def generator(cluster: Cluster, workload: str, callers: int, seconds: float, connections: int, ports: list[int]) -> Driver:
    return Driver([builds.peer_load(), *map(str, [cluster.protocol, workload, callers, seconds, connections, *ports])])


def generate(
    cluster: Cluster, workload: str, callers: int, seconds: float, connections: int, ports: list[int], leader: int | None = None
) -> tuple[Figures, list[int]]:
    """Runs the load generator in C. With one caller, also returns the latency of each pair in microseconds."""
    with generator(cluster, workload, callers, seconds, connections, ports) as driver:
        driver.await_start(seconds)
        run = driver.observe(cluster, seconds, leader)
        return run, list(map(int, driver.finish().split()))


def through_library(driver: Driver, cluster: Cluster, ports: list[int], workload: str, callers: int, seconds: float) -> Figures:
    """Fails if the library has counted pairs that did not reach the servers, as it would with a cached or reentrant lock."""
    before = cluster.writes()
    driver.send(workload, callers, seconds, ports)
    driver.await_start(seconds)
    run = driver.observe(cluster, seconds)
    if (writes := cluster.writes() - before) < 2 * run["count"]:
        raise Failure(f"the library reported {run['count']:.0f} pairs, but its servers made only {writes} changes")
    return run


@contextlib.contextmanager
def settled_client(driver: Driver, cluster: Cluster, ports: list[int], callers: int) -> Iterator[Callable[[float], Figures]]:
    """Warms up one client, and yields a function that measures it for some seconds. On exit, closes all of the driver's kept clients."""

    def measure(seconds: float) -> Figures:
        return through_library(driver, cluster, ports, "kept", callers, seconds)

    def measure_on_follower(zookeeper: ZooKeeper, seconds: float) -> Figures:
        before = zookeeper.requests_to_leader()
        run = measure(seconds)
        if zookeeper.requests_to_leader() - before >= 2 * run["count"]:
            raise Failure("the session is on ZooKeeper's leader")
        return run

    try:
        pairs: float = SETTLE_PAIRS + SETTLE_PAIRS_PER_CALLER * callers
        while pairs > 0:
            pairs -= measure(0.25)["count"]
        yield partial(measure_on_follower, cluster) if isinstance(cluster, ZooKeeper) else measure
    finally:
        if not driver.has_exited():
            driver.send("close", 0, 0, ports)
            driver.read_line(SLACK_SECS)


def check_exclusion(command: builds.Command, ports: list[int]) -> None:
    """Fails unless a second process has to wait while the first one holds the lock."""

    def acquire(driver: Driver, seconds: float) -> float:
        began = time.monotonic()
        driver.send("block", 1, seconds, ports)
        driver.await_start(seconds)
        return time.monotonic() - began

    with Driver(command) as holder, Driver(command) as waiter:
        # The first acquire of each process includes its startup. The last one shows how long a free lock takes.
        for driver in (holder, waiter, waiter):
            uncontended = acquire(driver, 0)
            driver.read_line(SLACK_SECS)
        held, began = 0.5 + 4 * uncontended, time.monotonic()
        acquire(holder, held)
        acquire(waiter, 0)
        if time.monotonic() - began < held:
            raise Failure("two processes held the same lock")
        for driver in (holder, waiter):
            driver.read_line(SLACK_SECS)


def hold(command: builds.Command, port: int, seconds: float) -> int:
    """Holds RENEWED_LOCKS locks, and returns how many are still held at the end."""
    with Driver(command) as driver:
        driver.send("hold", RENEWED_LOCKS, seconds, [port])
        driver.await_start(seconds)
        return int(driver.read_line(seconds + SLACK_SECS).split()[0])
