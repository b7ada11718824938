"""Watches in every client, with default settings and TLS.

If its server freezes, or applies no more entries, a watch reports a change within 2.5 s. In a steady cluster, no watch reopens: with
100 ms of latency, with fsyncs of 1.5 s on all servers, or beside a busy loop on every core.
"""

import asyncio
import contextlib
import math
import os
import sys
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from raftlock_harness import ROOT, run
from raftlock_harness.namespaces import Host

from ..case import Case, Lab
from ..cluster import CLIENT_PORT, PEER_PORT, Cluster
from ..driver import Driver
from ..workloads import DELIVERY_LIMIT, Watchers

STALE_LIMIT = 2.5
STEADY_SECONDS = 30
#: By then, a client has given up its attempt to move to the leader.
DIAL_SECONDS_MAX = 6
#: Clients probe a silent server, so changes must leave time for that.
CHANGE_INTERVAL = 4


async def start_watchers(lab: Lab, cluster: Cluster, apps: Host, server: Host) -> Watchers:
    """Starts each client on `apps` with all addresses, and makes its watch use `server`."""
    with lab.network.partitioned([apps], cluster.others(server)):
        drivers = [await Driver.start(lab, client, apps, cluster.client_env(first=server)) for client in lab.programs.clients]
        watchers = await Watchers.start(cluster, drivers)
        await asyncio.sleep(DIAL_SECONDS_MAX)
    return watchers


async def server_fails(lab: Lab, fault: str) -> None:
    cluster, apps = Cluster(lab), lab.network.add_host("apps")
    cluster.use_tls()
    leader = await cluster.start_all()
    follower = cluster.others(leader)[0]
    watchers = await start_watchers(lab, cluster, apps, follower)

    with contextlib.ExitStack() as stack:
        if fault == "frozen":
            stack.enter_context(cluster.frozen(follower))
        else:
            lab.network.drop([leader], [follower], f"tcp dport {PEER_PORT}")
        await cluster.lock("watched", [leader])
        changed = time.monotonic()
        for driver in watchers.drivers:
            event = await driver.next("watch", DELIVERY_LIMIT)
            lab.report.at_most(driver.client, "stale s", event.at - changed if event.kind == "state" else math.inf, STALE_LIMIT)


def connections(apps: Sequence[Host]) -> set[str]:
    """The clients' connections to the servers. A client that gives up on a watch's server opens another."""
    command = ["ss", "--no-header", "--tcp", "--numeric", "state", "established", f"dport = :{CLIENT_PORT}"]
    return {" ".join(line.split()[2:]) for host in apps for line in run(*host.wrap, *command).splitlines()}


async def missed_changes(cluster: Cluster, drivers: Sequence[Driver]) -> int:
    """Acquires and releases the watched lock. Returns how often a client did not report a change."""
    missed, hold = 0, {"resourceId": "watched", "clientId": "lab"}
    for method, request in (("Lock", hold | {"ttlMs": "600000"}), ("Unlock", hold)):
        await cluster.call(await cluster.settled(), method, dict(request), DELIVERY_LIMIT)
        missed += sum([(await driver.next("watch", DELIVERY_LIMIT)).kind != "state" for driver in drivers])
        await asyncio.sleep(CHANGE_INTERVAL)
    return missed


def preload_slow_fsync(lab: Lab, cluster: Cluster) -> Path:
    """Returns a file whose size is the delay of each fsync in milliseconds. A cluster could not start with the full delay."""
    library, delay = lab.network.logs / "slow_fsync.so", lab.network.scratch / "fsync-delay"
    run("cc", "-shared", "-fPIC", "-o", library, ROOT / "tests/processes/support/slow_fsync.c")
    delay.touch()
    cluster.variables = [f"LD_PRELOAD={library}", f"SLOW_FSYNC={delay}"]
    return delay


async def steady(lab: Lab, condition: str) -> None:
    cluster, apps = Cluster(lab), [lab.network.add_host(name) for name in ("apps1", "apps2")]
    cluster.use_tls()
    if condition == "latency-100ms":
        await lab.network.add_latency([*cluster.hosts, *apps], 100)
    fsync_delay = preload_slow_fsync(lab, cluster)
    leader = await cluster.start_all()

    drivers: list[Driver] = []
    for host, server in zip(apps, (leader, cluster.others(leader)[0]), strict=True):
        drivers += (await start_watchers(lab, cluster, host, server)).drivers
    if condition == "fsync-1500ms":
        os.truncate(fsync_delay, 1500)
    if condition == "busy-loops":
        for core in os.sched_getaffinity(0):
            await lab.network.spawn(None, f"busy-{core}", ["taskset", "--cpu-list", str(core), sys.executable, "-c", "while True: pass"])

    term, before = await cluster.term(), connections(apps)
    missed, began = 0, time.monotonic()
    while time.monotonic() < began + STEADY_SECONDS:
        missed += await missed_changes(cluster, drivers)
    lab.report.at_most("", "changes missed", missed, 0)
    lab.report.at_most("", "elections", await cluster.term() - term, 0)
    lab.report.at_most("", "new connections", len(connections(apps) - before), 0)


CASES = [
    *(Case(f"fault/{fault}", partial(server_fails, fault=fault), weight=2) for fault in ("frozen", "stuck")),
    *(Case(f"steady/{condition}", partial(steady, condition=condition), weight=2) for condition in ("latency-100ms", "fsync-1500ms")),
    Case("steady/busy-loops", partial(steady, condition="busy-loops"), weight=100),
]
