"""The leader's heartbeats arrive, but its entries do not. Servers have default settings and TLS.

If the leader's links drop large packets, or a new leader cannot dial, grants resume within 2.5 s, and no lock with a TTL of 10 s is
lost. That also holds with followers of the previous release. Brief outages, and large entries on a long link, cause no election.
"""

import asyncio
import signal
import time
from functools import partial

from raftlock_harness import attempt, until_async
from raftlock_harness.namespaces import Host

from ..case import Case, Lab
from ..cluster import Cluster
from ..driver import Driver
from ..probe import Probe
from ..workloads import Holders
from .failover import lock_loop
from .latency import TTL

PAUSE_LIMIT = 2.5
PROBE_INTERVAL = 0.05
#: More than fits into one packet.
LARGE_BYTES = 2000
LARGE_PACKET = "meta length > 1400"
FAULTS = ("mtu-both", "mtu-out", "mtu-in", "cannot-dial")


async def transfer(cluster: Cluster, to: Host) -> bool:
    # Only a server's certificate may change the cluster.
    env = cluster.client_env() | {"RAFTLOCK_TLS": f"{cluster.certificates}/{to.ip}"}
    command = partial(attempt, cluster.binary, "transfer-leader", to.name, env=env)
    return (await asyncio.to_thread(command)).returncode == 0


async def leader_is_cut_off(lab: Lab, fault: str, with_previous: bool) -> None:
    cluster, apps = Cluster(lab), lab.network.add_host("apps")
    cluster.use_tls()
    faulty, *others = cluster.hosts
    await cluster.start(faulty)
    if with_previous and lab.programs.previous_server:
        cluster.binary = lab.programs.previous_server
    for host in others:
        await cluster.start(host)
    await cluster.settled()
    if fault == "cannot-dial":
        # A server that has never campaigned has no replication connections.
        await cluster.stop(faulty, signal.SIGTERM)
        await cluster.start(faulty)
    else:
        await until_async("the faulty server leads", lambda: transfer(cluster, faulty))
    await cluster.settled()
    # Half of the clients begin with the faulty server.
    drivers = await Driver.start_each(lab, lab.programs.clients, apps, cluster.client_env(first=faulty))
    drivers += await Driver.start_each(lab, lab.programs.clients, apps, cluster.client_env(first=others[0]))
    holders = await Holders.start(cluster, drivers, TTL)
    # Starting the clients may have delayed a heartbeat, after which a leader does not yield early for 3 s.
    await asyncio.sleep(2)

    term = await cluster.term()
    if fault in ("mtu-both", "mtu-out"):
        lab.network.drop([faulty], others, LARGE_PACKET)
    if fault in ("mtu-both", "mtu-in"):
        lab.network.drop(others, [faulty], LARGE_PACKET)
    # The fault has no effect before the first large request.
    began = time.monotonic()
    probe = Probe(partial(cluster.grants, metadata_bytes=LARGE_BYTES), cluster.hosts, PROBE_INTERVAL)
    # A large request of one client also blocks the connection over which a follower forwards the renewals of the others.
    loops = [lock_loop(driver, "large", f"wait=60000 meta=note:{'x' * LARGE_BYTES}") for driver in drivers]
    if fault == "cannot-dial":
        lab.network.drop([faulty], others, "tcp flags == syn")
        await transfer(cluster, faulty)
    await asyncio.sleep(began + TTL + 2 - time.monotonic())
    for calls in (probe, *loops):
        calls.stop()
    lab.report.at_most("", "gap s", probe.longest_gap(began, time.monotonic()), PAUSE_LIMIT)
    lab.report.show("", "slowest client s", max(loop.longest_gap(began, time.monotonic()) for loop in loops))
    elections, least = await cluster.term() - term, {"mtu-in": 0, "cannot-dial": 2}.get(fault, 1)
    lab.report.check("", "elections", elections, elections >= least, f"at least {least}")
    lab.report.at_most("", "locks lost", (await holders.lost()).total(), 0)


async def brief_outages(lab: Lab) -> None:
    """Each outage is too short for an election timeout, but TCP's retransmissions make it last longer on some connections."""
    cluster = Cluster(lab)
    cluster.use_tls()
    await cluster.start_all()
    term, probe = await cluster.term(), Probe(cluster.grants, cluster.hosts, PROBE_INTERVAL)
    for seconds in (0.2, 0.3, 0.4, 0.5):
        await asyncio.sleep(4)
        with lab.network.partitioned(cluster.hosts, cluster.hosts):
            await asyncio.sleep(seconds)
    await asyncio.sleep(4)
    probe.stop()
    lab.report.at_most("", "elections", await cluster.term() - term, 0)


async def large_entries(lab: Lab, round_trip_ms: int) -> None:
    """Each burst of 1 MB finds the connections in TCP's slow start."""
    cluster = Cluster(lab)
    cluster.use_tls()
    await lab.network.add_latency(cluster.hosts, round_trip_ms)
    leader = await cluster.start_all()
    term, failed = await cluster.term(), 0
    for burst in range(3):
        await asyncio.sleep(4)
        locks = [{"lock": {"resourceId": f"{burst}/{n}", "clientId": "lab", "metadata": {"note": "x" * 4000}}} for n in range(252)]
        batches = (cluster.call(leader, "Batch", {"operations": locks[at : at + 14]}, 10) for at in range(0, len(locks), 14))
        failed += (await asyncio.gather(*batches)).count(None)
    lab.report.at_most("", "failed", failed, 0)
    lab.report.at_most("", "elections", await cluster.term() - term, 0)


CASES = [
    *(Case(f"current/{fault}", partial(leader_is_cut_off, fault=fault, with_previous=False), weight=4) for fault in FAULTS),
    *(
        Case(f"previous/{fault}", partial(leader_is_cut_off, fault=fault, with_previous=True), weight=4, needs=("previous-server",))
        for fault in FAULTS
    ),
    Case("ordinary/brief-outages", brief_outages),
    *(Case(f"ordinary/large-entries-{ms}ms", partial(large_entries, round_trip_ms=ms)) for ms in (100, 200)),
]
