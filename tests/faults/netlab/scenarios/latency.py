"""Three and five servers with default settings and TLS, far apart or with slow disks.

Each case starts cold, idles for 30 s with no lock held, and then kills, freezes and partitions one leader each. Between faults there is
no election and no 2 s without a grant or a read. A failover takes at most 4 s. No lock with a TTL of 10 s is lost.

On a fast network, failover is no slower than with the previous release, and a pause of 500 ms causes no election.
"""

import asyncio
import contextlib
import statistics
import time
from collections.abc import AsyncIterator, Sequence
from functools import partial

from raftlock_harness.namespaces import Host

from ..case import Case, Lab
from ..cluster import Cluster, Fault
from ..driver import Driver
from ..probe import Probe
from ..workloads import Holders

GAP_LIMIT = 2.0
FAILOVER_LIMIT = 4.0
TTL = 10
IDLE_SECONDS = 30
CALM_SECONDS = 4
PROBE_INTERVAL = 0.25

FAST_ROUNDS = 7
#: Election timeouts are random within 300 ms, so the medians of equally fast servers differ by up to this much.
FAST_TOLERANCE = 0.15
PAUSE_SECONDS = 0.5


class Calm:
    """Collects the elections and the longest gap over all periods between faults."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.elections = 0
        self.gap = 0.0

    @contextlib.asynccontextmanager
    async def period(self, *probes: Probe) -> AsyncIterator[None]:
        term, began = await self.cluster.term(), time.monotonic()
        yield
        self.gap = max(self.gap, *(probe.longest_gap(began, time.monotonic()) for probe in probes))
        self.elections += await self.cluster.term() - term


async def slow_cluster(lab: Lab, size: int, round_trip_ms: int = 0, fsync_ms: int = 0) -> None:
    cluster, apps, report = Cluster(lab, size), lab.network.add_host("apps"), lab.report
    cluster.use_tls()
    cluster.fsync_delay_ms = fsync_ms
    if round_trip_ms:
        await lab.network.add_latency([*cluster.hosts, apps], round_trip_ms)
        measured = await lab.network.round_trip_ms(*cluster.hosts[:2])
        report.check("", "RTT ms", round(measured), measured > 0.75 * round_trip_ms, f"about {round_trip_ms}")
    began = time.monotonic()
    await cluster.start_all()
    report.show("", "start s", time.monotonic() - began)

    # Reads and appends confirm the leader, which would hide late heartbeats. So the first half of the idle period has neither.
    calm, ready = Calm(cluster), Probe(cluster.is_ready, cluster.hosts, PROBE_INTERVAL)
    async with calm.period(ready):
        await asyncio.sleep(IDLE_SECONDS / 2)
    ready.stop()
    reads = Probe(cluster.reads, cluster.hosts, PROBE_INTERVAL)
    async with calm.period(reads):
        await asyncio.sleep(IDLE_SECONDS / 2)
    report.at_most("", "idle gap s", calm.gap, GAP_LIMIT)

    grants = Probe(cluster.grants, cluster.hosts, PROBE_INTERVAL)
    async with calm.period(reads, grants):
        drivers = await Driver.start_each(lab, lab.programs.clients, apps, cluster.client_env(first=await cluster.settled()))
        holders = await Holders.start(cluster, drivers, TTL)
    for how in Fault:
        async with cluster.failed(await cluster.settled(), how) as fault:
            recovered = max([await probe.recovered(fault, TTL) for probe in (grants, reads)])
            report.at_most("", f"{how} s", recovered - fault, FAILOVER_LIMIT)
            # The old leader stays away until every lease that was not renewed through the new leader has expired.
            async with calm.period(reads, grants):
                await asyncio.sleep(fault + TTL + 1 - time.monotonic())
        # The return of the old leader is no fault.
        async with calm.period(reads, grants):
            await cluster.settled()
            await asyncio.sleep(CALM_SECONDS)

    report.at_most("", "gap s", calm.gap, GAP_LIMIT)
    report.at_most("", "elections", calm.elections, 0)
    lost = await holders.lost()
    report.check("", "locks lost", f"{lost.total()}/{len(holders.tokens)} {' '.join(lost)}".strip(), not lost, "none")
    if fsync_ms:
        report.check("", "slow fsyncs", cluster.delayed_fsyncs(), cluster.delayed_fsyncs() > 0, "some")


async def fast_failover(lab: Lab, how: Fault) -> None:
    async def median_failover(cluster: Cluster) -> float:
        cluster.use_tls()
        await cluster.start_all()
        seconds = []
        for _ in range(FAST_ROUNDS):
            leader = await cluster.settled()
            await asyncio.sleep(1.5)
            async with cluster.failed(leader, how) as fault:
                probe = Probe(cluster.grants, cluster.others(leader), 0.05)
                seconds.append(await probe.recovered(fault, TTL) - fault)
                probe.stop()
        return statistics.median(seconds)

    # Concurrently, so that both see the same load on the machine.
    clusters = Cluster(lab), Cluster(lab, prefix="old", binary=lab.programs.previous_server)
    today, previous = await asyncio.gather(*map(median_failover, clusters))
    lab.report.show("", "previous s", previous)
    lab.report.at_most("", "today s", today, previous + FAST_TOLERANCE)


async def pauses(lab: Lab) -> None:
    cluster = Cluster(lab)
    cluster.use_tls()
    await cluster.start_all()

    async def elections_after_pause(hosts: Sequence[Host]) -> int:
        term = await cluster.term()
        with cluster.frozen(*hosts):
            await asyncio.sleep(PAUSE_SECONDS)
        await asyncio.sleep(1.5)
        return await cluster.term() - term

    for paused in ("leader", "follower", "followers", "all"):
        elections = 0
        for _ in range(4):
            leader = await cluster.settled()
            followers = cluster.others(leader)
            hosts = {"leader": [leader], "follower": followers[:1], "followers": followers, "all": cluster.hosts}
            elections += await elections_after_pause(hosts[paused])
        lab.report.at_most(paused, "elections", elections, 0)


CASES = [
    *(Case(f"{size}-servers-{ms}ms", partial(slow_cluster, size=size, round_trip_ms=ms)) for ms in (20, 45, 100, 200) for size in (3, 5)),
    *(Case(f"{size}-servers-fsync-100ms", partial(slow_cluster, size=size, fsync_ms=100)) for size in (3, 5)),
    *(Case(f"fast/{how}", partial(fast_failover, how=how), needs=("previous-server",)) for how in (Fault.KILLED, Fault.FROZEN)),
    Case("pause/500ms", pauses),
]
