"""What the tests share: three real servers, a client, and a lock name for each test."""

from __future__ import annotations

import os
import platform
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import raftlock
from raftlock_harness import PATIENT_ELECTIONS, WAIT_SECONDS, Cluster, Rig

#: Outlasts every wait: no stall ends such a lease, and no test passes because one has expired.
LONG_TTL = 600

#: For a lease whose end a test waits for.
SHORT_TTL = 5

#: Since Python 3.12, `os.fork` prints this while the client's threads are running, as the README says.
FORK_WARNING = r"This process \(pid=\d+\) is multi-threaded, use of fork\(\) may lead to deadlocks in the child"


def pytest_report_header() -> str:
    """tests/conformance/runtimes/run checks this."""
    return f"runtime: {platform.python_version()}"


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leaves out the tests whose third-party package `check --tests` could not install, and names them."""
    unavailable = os.environ.get("UNAVAILABLE_PACKAGES", "").split()
    for item in items.copy():
        needs = item.get_closest_marker("needs")
        if needs and needs.args[0] in unavailable:
            config.get_terminal_writer().line(f"left out, because {needs.args[0]} is not available: {item.nodeid}")
            items.remove(item)


def within(seconds: float) -> pytest.MarkDecorator:
    """Runs a test with a generous `limit`, and as a performance test with this one."""
    return pytest.mark.parametrize("limit", [WAIT_SECONDS, pytest.param(seconds, marks=pytest.mark.performance)])


@pytest.fixture(scope="session")
def servers(shared_rig: Rig) -> Cluster:
    cluster = shared_rig.cluster(*PATIENT_ELECTIONS)
    os.environ["RAFTLOCK_ENDPOINTS"] = cluster.endpoints
    return cluster


@pytest.fixture
def client(servers: Cluster) -> Iterator[raftlock.Client]:
    with raftlock.Client(connect_timeout=WAIT_SECONDS, default_ttl=LONG_TTL) as client:
        yield client


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    """The name of a lock that no other test uses."""
    return str(request.node.name)


class Program:
    """A Python program in a process of its own. It runs `source`, with `name` as the name of its lock."""

    def __init__(self, source: str, name: str, **variables: str) -> None:
        # A shell lets its background jobs ignore Ctrl-C, and what they start too.
        start = "import raftlock, signal, sys, os, threading, time; signal.signal(signal.SIGINT, signal.default_int_handler)"
        # By default, a program that exits waits only a second for its releases and events.
        start += f"; raftlock._client.EXIT_LIMIT = {WAIT_SECONDS}"
        start += f"; import warnings; warnings.filterwarnings('ignore', {FORK_WARNING!r}, DeprecationWarning)"
        source = f"{start}\nclient = raftlock.Client(connect_timeout={WAIT_SECONDS}, default_ttl={LONG_TTL}); name = {name!r}\n{source}"
        self.process = subprocess.Popen(
            [sys.executable, "-c", source],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            cwd=Path(__file__).parent,
            env={**os.environ, **variables},
        )

    def line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()

    def write(self, text: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(text)
        self.process.stdin.flush()

    def end(self) -> str:
        """Closes its stdin, waits for its end, and returns what it wrote to stderr."""
        return self.process.communicate(timeout=WAIT_SECONDS)[1]
