"""Measures every row through every interface, each on new servers."""

import contextlib
import os
import signal
import time
from collections.abc import Iterator, Sequence
from typing import NoReturn

from .. import builds, clusters, loads, tools
from ..builds import Version
from ..processes import ERRORS, Failure, log
from ..record import occasion
from .interfaces import Interface
from .interfaces.clients import Client
from .interfaces.commands import Cli, Etcdctl
from .interfaces.protocols import Json, Redis
from .meter import NAMES, Cost, Meter
from .report import CLIENTS, OURS, Features
from .rows import ROWS, Row
from .stages import EtcdStage, GatewayWithTls, RaftLockStage

INTERFACES = [*OURS, "etcdctl"]
TOOLS = {"go": ["go"], "javascript": ["node"], "java": ["java"], "etcdctl": ["etcd", "etcdctl"]}
#: Seconds of pairs, for each JIT compiler.
WARM_SECS = {"java": 20, "javascript": 6}
#: No response of a driver has its own timeout, which would add to the measured time.
ROW_SECS_MAX = 60


def measure(version: Version, interfaces: Sequence[str], warm_factor: float) -> Features:
    versions = tools.require(["gcc", *(tool for name in interfaces for tool in TOOLS.get(name, []))])
    for language in CLIENTS.keys() & interfaces:
        builds.conformance_driver(version, language)

    features: Features = {**occasion(), "etcd": versions.get("etcd", ""), "costs": {}}
    for name in interfaces:
        log(f"measuring {name}")
        with started(version, name) as via:
            warm_up(via, WARM_SECS.get(name, 1) * warm_factor)
            for feature, inputs in ROWS.items():
                for size, row in inputs.items():
                    costs = features["costs"].setdefault(feature, {}).setdefault(size, {})
                    with contextlib.suppress(NotImplementedError):
                        costs[name] = cost_of(row, via, f"{name}, {feature} {size}")
    return features


@contextlib.contextmanager
def started(version: Version, name: str) -> Iterator[Interface]:
    if name == "etcdctl":
        with clusters.Etcd() as etcd, Etcdctl(EtcdStage(etcd)) as via:
            loads.warm_servers(etcd)
            yield via
        return

    with GatewayWithTls(version.program) as cluster:
        loads.warm_servers(cluster)
        with connect(version, name, RaftLockStage(cluster)) as interface:
            yield interface


def connect(version: Version, name: str, stage: RaftLockStage) -> Interface:
    match name:
        case "cli":
            return Cli(stage, {})
        case "json":
            return Json(stage, {})
        case "gateway":
            return Redis(stage)
        case language:
            return Client(builds.conformance_driver(version, language), stage, {})


def warm_up(via: Interface, seconds: float) -> None:
    # Otherwise the first fsyncs would wait for the files that the setup wrote.
    os.sync()
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        via.pair([next(NAMES)], {})


def cost_of(row: Row, via: Interface, title: str) -> Cost:
    def time_out(*_: object) -> NoReturn:
        raise Failure(f"no result within {ROW_SECS_MAX} s")

    signal.signal(signal.SIGALRM, time_out)
    signal.alarm(ROW_SECS_MAX)
    # The server may have closed the idle connection. The next call reconnects.
    via.stage.connection.close()

    meter = Meter(via)
    try:
        row(via, meter)
    except ERRORS as error:
        raise Failure(f"{title}: {error!r}") from None
    finally:
        signal.alarm(0)
    return meter.cost()
