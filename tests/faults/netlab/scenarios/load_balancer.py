"""Clients know only the address of a TCP load balancer, with or without health checks.

While the server that they are connected to is killed, frozen or partitioned from its peers, all clients keep their locks (TTL 30 s),
their places in a queue and their watches. An outage of all servers for 10 s loses no lock. Partitions and outages also include the Go,
JavaScript and Java clients of the previous release.
"""

import asyncio
import signal
from dataclasses import dataclass
from functools import partial

from raftlock_harness.namespaces import Host

from ..case import Case, Lab
from ..cluster import Cluster, Fault
from ..driver import Driver
from ..services import Balancer, HAProxy, Nginx, Service
from ..workloads import Holders, Queue, Watchers

TTL = 30
OUTAGE = 10

#: Every lease that is not renewed after the fault has expired by then.
OBSERVATION = TTL + 2

#: `haproxy-checks` and `service` have health checks.
BALANCERS: dict[str, type[Balancer]] = {"haproxy-checks": HAProxy, "haproxy": HAProxy, "nginx": Nginx, "service": Service}


@dataclass
class Site:
    cluster: Cluster
    balancer: Balancer
    apps: Host
    leader: Host

    @classmethod
    async def start(cls, lab: Lab, kind: str, uses_tls: bool) -> "Site":
        cluster, apps = Cluster(lab), lab.network.add_host("apps")
        balancer = BALANCERS[kind](lab.network)
        if isinstance(balancer, HAProxy) and kind != "haproxy":
            balancer.check_health(uses_tls)
        if uses_tls:
            cluster.use_tls(also=[balancer.host])
        # A client may learn the addresses of the servers from their responses, but must not be able to use them.
        lab.network.cut([apps], cluster.hosts)
        return cls(cluster, balancer, apps, await cluster.start_all())

    async def start_clients(self, lab: Lab) -> list[Driver]:
        clients = [*lab.programs.clients, *lab.programs.previous_clients]
        return await Driver.start_each(lab, clients, self.apps, self.cluster.client_env(through=self.balancer.host))


async def server_fails(lab: Lab, kind: str, role: str, how: Fault = Fault.PARTITIONED) -> None:
    # The clients use other transports with TLS than without, so each role covers one of the two.
    site = await Site.start(lab, kind, uses_tls=role == "leader")
    cluster = site.cluster
    server = site.leader if role == "leader" else cluster.others(site.leader)[0]
    majority = cluster.others(server)

    await site.balancer.route_to([server])
    drivers = await site.start_clients(lab)
    queue = await Queue.start(cluster, "queue", drivers)
    watchers = await Watchers.start(cluster, drivers)
    holders = await Holders.start(cluster, drivers, TTL)
    await site.balancer.route_to(cluster.hosts)
    await asyncio.sleep(1)

    async with cluster.failed(server, how):
        await asyncio.sleep(OBSERVATION)
        lost = await holders.lost(majority)
        displaced, watching = await asyncio.gather(queue.drain(majority), watchers.see_a_change(majority))
    for driver in drivers:
        client = driver.client
        lab.report.at_most(client, "locks lost", lost[client], 0)
        lab.report.at_most(client, "places lost", displaced[client], 0)
        lab.report.check(client, "watch", "works" if watching[client] else "dead", watching[client], "a report of the change")


async def outage(lab: Lab, kind: str, cause: str) -> None:
    site = await Site.start(lab, kind, uses_tls=True)
    cluster = site.cluster
    await site.balancer.route_to(cluster.hosts)
    drivers = await site.start_clients(lab)
    holders = await Holders.start(cluster, drivers, TTL)
    # The first locks are now about to be renewed, so they have the least time left.
    await asyncio.sleep(TTL / 3 / Holders.PHASES - 0.5)

    if cause == "killed":
        await asyncio.gather(*(cluster.stop(host, signal.SIGKILL) for host in cluster.hosts))
        await asyncio.sleep(OUTAGE)
        recovery = cluster.start_all()
    else:
        # The servers keep running without a quorum, so the clients' connections stay open unless a server closes them.
        with lab.network.partitioned(cluster.hosts, cluster.hosts):
            await asyncio.sleep(OUTAGE)
        recovery = cluster.settled()
    await asyncio.gather(recovery, asyncio.sleep(OBSERVATION - OUTAGE))
    lost = await holders.lost()
    for driver in drivers:
        lab.report.at_most(driver.client, "locks lost", lost[driver.client], 0)


def needs(kind: str) -> tuple[str, ...]:
    return ("previous-clients", "nginx") if kind == "nginx" else ("previous-clients",)


OUTAGES = [("service", "killed"), ("service", "no-quorum"), ("haproxy", "no-quorum"), ("haproxy-checks", "killed"), ("nginx", "killed")]

CASES = [
    *(
        Case(f"partition/{kind}-{role}", partial(server_fails, kind=kind, role=role), needs=needs(kind))
        for kind in ("haproxy-checks", "haproxy", "nginx")
        for role in ("leader", "follower")
    ),
    *(Case(f"leader/{how}", partial(server_fails, kind="haproxy", role="leader", how=how)) for how in (Fault.KILLED, Fault.FROZEN)),
    Case("leader/frozen-with-checks", partial(server_fails, kind="haproxy-checks", role="leader", how=Fault.FROZEN)),
    *(Case(f"outage/{kind}-{cause}", partial(outage, kind=kind, cause=cause), needs=needs(kind)) for kind, cause in OUTAGES),
]
