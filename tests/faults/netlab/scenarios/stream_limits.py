"""A client opens more watches than an HTTP proxy allows streams on one connection: by default, 100 in HAProxy and 128 in nginx.

Each client that the proxy supports, in turn, holds a lock and opens 300 watches. Every watch sees a change, reads and acquires succeed
beside the watches, the lock stays held, and the client does not fail over.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial

from ..case import Case, Lab
from ..cluster import Cluster
from ..driver import Driver
from ..network import Network
from ..programs import CLIENTS
from ..services import Balancer, GrpcNginx, HttpHAProxy, HttpNginx
from ..workloads import DELIVERY_LIMIT
from .grpc_proxy import SESSION_SETTINGS

WATCHES = 300

#: The client reads and acquires for this many seconds, so the lock stays held only if it is renewed beside the watches.
TTL = 6

#: The proxies in docs/operations/networking.md, and the clients that each supports.
PROXIES: dict[str, tuple[Callable[[Network], Balancer], Sequence[str]]] = {
    "haproxy-h2": (partial(HttpHAProxy, server_options="proto h2"), CLIENTS),
    "haproxy-http": (HttpHAProxy, ("go", "javascript", "java")),
    "nginx-grpc-pass": (partial(GrpcNginx, settings=SESSION_SETTINGS), ("rust", "python", "go", "javascript")),
    "nginx-proxy-pass": (HttpNginx, ("java",)),
}


async def many_watches(lab: Lab, kind: str) -> None:
    make_proxy, supported = PROXIES[kind]
    cluster, apps, proxy = Cluster(lab), lab.network.add_host("apps"), make_proxy(lab.network)
    lab.network.cut([apps], cluster.hosts)
    await cluster.start_all()
    await proxy.route_to(cluster.hosts)

    env = cluster.client_env(through=proxy.host) | {"DRIVER_EVENTS": "print"}
    for client in lab.programs.clients:
        if client in supported:
            [driver] = await Driver.start_each(lab, [client], apps, env)
            await check_client(lab, cluster, driver)
            await driver.kill()


async def check_client(lab: Lab, cluster: Cluster, driver: Driver) -> None:
    driver.send("held", f"lock {driver.name}/held ttl={TTL * 1000}")
    token = (await driver.expect("held", "held")).detail

    tasks = [f"watch-{number}" for number in range(WATCHES)]
    for task in tasks:
        driver.send(task, f"watch {driver.name}/{task}")
    silent = await count_missing(driver, dict.fromkeys(tasks, "0 -"))
    lab.report.at_most(driver.client, "silent watches", silent, 0)

    failed_reads = failed_grants = number = 0
    end = time.monotonic() + TTL
    while time.monotonic() < end:
        number += 1
        driver.send(f"read-{number}", f"get {driver.name}/held")
        failed_reads += (await driver.next(f"read-{number}")).detail != f"0 {token}"
        failed_grants += not await driver.acquires(f"grant-{number}", "wait=5000")
        await asyncio.sleep(0.2)
    lab.report.at_most(driver.client, "failed reads", failed_reads, 0)
    lab.report.at_most(driver.client, "failed grants", failed_grants, 0)

    changes = {task: f"0 {await cluster.lock(f'{driver.name}/{task}')}" for task in tasks}
    lab.report.at_most(driver.client, "missed changes", await count_missing(driver, changes), 0)

    driver.send("held", "check")
    verdict = (await driver.next("held")).kind
    lab.report.check(driver.client, "lock", verdict, verdict == "valid", "valid")
    failovers = sum(event.kind == "failover" for event in driver.drain("event"))
    lab.report.at_most(driver.client, "failovers", failovers, 0)


async def count_missing(driver: Driver, states: dict[str, str]) -> int:
    """How many watches do not report their expected state in time."""

    async def is_missing(task: str) -> bool:
        while (event := await driver.next(task, DELIVERY_LIMIT)).kind == "state":
            if event.detail == states[task]:
                return False
        return True

    return sum(await asyncio.gather(*map(is_missing, states)))


CASES = [Case(f"stream-limit/{kind}", partial(many_watches, kind=kind), needs=("nginx",) if "nginx" in kind else ()) for kind in PROXIES]
