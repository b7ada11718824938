"""Three servers with default settings and TLS. One is 80 ms away from the other two, and runs with `--last-resort-leader`.

Under load, the far server becomes the leader because it alone has the newest log. Leadership leaves it within 30 s, and then stays put.
With either near server down, the cluster serves, and no lock with a TTL of 10 s is lost.
"""

import asyncio
import signal
import time

from raftlock_harness import until_async
from raftlock_harness.namespaces import Host

from ..case import Case, Lab
from ..cluster import Cluster
from ..driver import Driver
from ..probe import Probe
from ..workloads import Holders
from .latency import FAILOVER_LIMIT, GAP_LIMIT, TTL, Calm

ROUND_TRIP_MS = 80
MOVE_LIMIT = 30.0
#: Twice as long as a last-resort leader needs for a transfer.
STAY_SECONDS = 8
#: Much less than a round trip, so that entries are always in flight.
LOAD_INTERVAL = 0.02


async def far_tiebreaker(lab: Lab) -> None:
    cluster, apps, report = Cluster(lab), lab.network.add_host("apps"), lab.report
    far, *near = cluster.hosts
    cluster.use_tls()
    cluster.last_resort = far
    await lab.network.add_latency([*near, apps], ROUND_TRIP_MS, to=far)
    measured = await lab.network.round_trip_ms(far, near[0])
    report.check("", "RTT ms", round(measured), measured > 0.75 * ROUND_TRIP_MS, f"about {ROUND_TRIP_MS}")

    async def leader_among(hosts: list[Host]) -> Host:
        async def leader() -> Host | None:
            for host, status in zip(hosts, await asyncio.gather(*map(cluster.status, hosts)), strict=True):
                if status.get("ready") and status.get("leaderName") == host.name:
                    return host
            return None

        return await until_async(f"{' or '.join(host.name for host in hosts)} leads", leader)

    await cluster.start_all()
    drivers = await Driver.start_each(lab, list(lab.programs.clients)[:1], apps, cluster.client_env())
    holders = await Holders.start(cluster, drivers, TTL)
    first = await leader_among(near)
    (second,) = (host for host in near if host != first)
    grants, calm = Probe(cluster.grants, cluster.hosts, LOAD_INTERVAL), Calm(cluster)

    # The partition outlasts the process, whose kernel would otherwise still deliver the missing entries.
    with lab.network.partitioned([first], [second]):
        await cluster.lock("missing on the second near server", [first])
        await cluster.stop(first, signal.SIGKILL)
        fault = time.monotonic()
        await leader_among([far])
    elected = time.monotonic()
    report.at_most("", "far leads s", await grants.recovered(fault, TTL) - fault, FAILOVER_LIMIT)
    await leader_among([second])
    report.at_most("", "moves s", time.monotonic() - elected, MOVE_LIMIT)
    await grants.recovered(time.monotonic(), TTL)
    report.at_most("", "transfer gap s", grants.longest_gap(grants.recovery(fault), time.monotonic()), GAP_LIMIT)

    # First with a near server down, then with all three.
    async with calm.period(grants):
        await asyncio.sleep(STAY_SECONDS / 2)
        await cluster.start(first)
        await cluster.settled()
        await asyncio.sleep(STAY_SECONDS / 2)
    report.at_most("", "elections", calm.elections, 0)
    report.at_most("", "gap s", calm.gap, GAP_LIMIT)

    await cluster.stop(second, signal.SIGKILL)
    fault = time.monotonic()
    report.at_most("", "SIGKILL s", await grants.recovered(fault, TTL) - fault, FAILOVER_LIMIT)
    await leader_among([first])
    report.at_most("", "near leads s", time.monotonic() - fault, MOVE_LIMIT)
    grants.stop()
    lost = await holders.lost([first])
    report.check("", "locks lost", f"{lost.total()}/{len(holders.tokens)}", not lost, "none")


CASES = [Case(f"far-tiebreaker-{ROUND_TRIP_MS}ms", far_tiebreaker, weight=2)]
