"""Servers and clients use DNS names, and resolv.conf lists two DNS servers.

With the first DNS server dead, and with both dead after startup, the cluster survives a killed, frozen or partitioned leader. With
the first one dead it also survives a rolling restart, and `run`, `once`, `elect` and all clients start and work. To survive means that the
cluster grants locks again within 4 s, and that no client loses a lock with a TTL of 10 s.
"""

import asyncio
import signal
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from raftlock_harness import WAIT_SECONDS
from raftlock_harness.namespaces import Host

from ..case import Case, Lab
from ..cluster import Cluster, Fault
from ..driver import Driver
from ..probe import Probe
from ..services import start_dns
from ..workloads import Holders
from .latency import FAILOVER_LIMIT, PROBE_INTERVAL, TTL


@dataclass
class Site:
    lab: Lab
    cluster: Cluster
    apps: Host
    dns_servers: list[Host]

    @classmethod
    async def create(cls, lab: Lab) -> "Site":
        cluster = Cluster(lab)
        cluster.uses_names = True
        cluster.use_tls()
        dns_servers = await start_dns(lab.network, {cluster.address(host): host.ip for host in cluster.hosts})
        return cls(lab, cluster, lab.network.add_host("apps"), dns_servers)

    def kill_dns(self, count: int) -> None:
        """The first DNS servers stop responding. A closed port would cost the resolver no time."""
        self.lab.network.cut(self.dns_servers[:count], [*self.cluster.hosts, self.apps])

    async def start_holders(self) -> Holders:
        env = self.cluster.client_env(first=await self.cluster.settled())
        return await Holders.start(self.cluster, await Driver.start_each(self.lab, self.lab.programs.clients, self.apps, env), TTL)

    async def check_survival(self, holders: Holders, gap: float, among: Sequence[Host] = ()) -> None:
        self.lab.report.at_most("", "gap s", gap, FAILOVER_LIMIT)
        lost = await holders.lost(among)
        self.lab.report.check("", "locks lost", f"{lost.total()}/{len(holders.tokens)} {' '.join(lost)}".strip(), not lost, "none")


async def leader_fails(lab: Lab, how: Fault, dead: int) -> None:
    site = await Site.create(lab)
    cluster = site.cluster
    await cluster.start_all()
    holders = await site.start_holders()
    site.kill_dns(dead)
    # The JVM caches addresses for 30 s.
    await asyncio.sleep(31)

    leader = await cluster.settled()
    grants = Probe(cluster.grants, cluster.others(leader), PROBE_INTERVAL)
    async with cluster.failed(leader, how) as began:
        await asyncio.sleep(TTL + 2)
        await site.check_survival(holders, grants.longest_gap(began, time.monotonic()), cluster.others(leader))


async def rolling_restart(lab: Lab) -> None:
    site = await Site.create(lab)
    cluster = site.cluster
    await cluster.start_all()
    holders = await site.start_holders()
    site.kill_dns(1)

    grants, began = Probe(cluster.grants, cluster.hosts, PROBE_INTERVAL), time.monotonic()
    for host in cluster.hosts:
        await cluster.stop(host, signal.SIGTERM)
        await cluster.start(host)
        await cluster.settled()
    lab.report.show("", "restarts s", time.monotonic() - began)
    await asyncio.sleep(TTL + 2)
    await site.check_survival(holders, grants.longest_gap(began, time.monotonic()))


async def bootstrap(lab: Lab) -> None:
    """A slow lookup must not look like a silent seed, which would let each server bootstrap a cluster of its own."""
    site = await Site.create(lab)
    site.kill_dns(1)
    began = time.monotonic()
    await site.cluster.start_all()
    lab.report.show("", "start s", time.monotonic() - began)
    ids = {(await site.cluster.status(host)).get("clusterId") for host in site.cluster.hosts}
    lab.report.at_most("", "clusters", len(ids), 1)


async def clients_start(lab: Lab) -> None:
    site = await Site.create(lab)
    await site.cluster.start_all()
    site.kill_dns(1)
    env = site.cluster.client_env()

    def record(row: str, column: str, began: float, failure: str | None) -> None:
        lab.report.check(row, column, failure[:40] if failure else time.monotonic() - began, not failure, "success")

    async def command(name: str, *flags: str) -> None:
        began = time.monotonic()
        process = await lab.network.spawn(site.apps, name, [site.cluster.binary, name, *flags, name, "echo", "started"], env, piped=True)
        assert process.stdout
        try:
            has_started = await asyncio.wait_for(process.stdout.readline(), WAIT_SECONDS) == b"started\n"
        except TimeoutError:
            has_started = False
        record(f"raftlock {name}", "wait s", began, None if has_started else "did not start its command")

    async def first_call(client: str, column: str, call: str, expected: str) -> None:
        """Each kind of call has its own timeouts, so each is the first call of a new process."""
        driver = await Driver.start(lab, client, site.apps, env)
        began = time.monotonic()
        driver.send("first", call.format(driver.name))
        event = await driver.next("first")
        record(client, column, began, None if event.kind == expected else f"{event.kind} {event.detail}")
        if event.kind == "held":
            await asyncio.sleep(TTL + 2)
            driver.send("first", "check")
            state = (await driver.next("first")).kind
            lab.report.check(client, column.replace(" s", " lease"), state, state == "valid", "valid")
        await driver.kill()

    calls = [
        ("wait s", f"lock {{}} ttl={TTL * 1000} wait=60000", "held"),
        ("try s", f"lock {{}} ttl={TTL * 1000} wait=0", "held"),
        ("lead s", "lead {}", "working"),
        ("watch s", "watch {}", "state"),
    ]
    async with asyncio.TaskGroup() as group:
        for words in (["run"], ["once", "--keep=1h"], ["elect"]):
            group.create_task(command(*words))
        for call in calls:
            for client in lab.programs.clients:
                group.create_task(first_call(client, *call))
            await asyncio.sleep(3)


CASES = [
    Case("leader-killed-first-dead", partial(leader_fails, how=Fault.KILLED, dead=1)),
    *(Case(f"leader-{how}-both-dead", partial(leader_fails, how=how, dead=2)) for how in Fault),
    Case("rolling-restart-first-dead", rolling_restart),
    Case("bootstrap-first-dead", bootstrap),
    Case("clients/first-dead", clients_start),
]
