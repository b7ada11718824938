"""`tests/faults/behind CONDITIONS COMMAND…` runs a client on its own host, with a real network between it and its servers.

The servers are those in RAFTLOCK_ENDPOINTS. CONDITIONS is a comma-separated list of:

    latency         a round trip takes 45 ms, with jitter
    dns             the client has DNS names, and the first of its two DNS servers is dead
    load-balancer   the client has one address for all servers

COMMAND keeps this program's process id, so a test can signal it. Everything else exits when COMMAND does.
"""

import asyncio
import os
import subprocess
import sys
from pathlib import Path
from typing import NoReturn

from .cluster import CLIENT_PORT, DOMAIN
from .network import Network
from .services import listening, start_dns

CONDITIONS = {"latency", "dns", "load-balancer"}
ROUND_TRIP_MS = 45

#: A private file system is mounted here, so nothing is left behind. From outside, see /proc/PID/root/run/netlab.
LOGS = Path("/run/netlab")

#: Marks the second stage, which runs in new namespaces. Its value is the descriptor of the servers' network namespace.
OUTSIDE = "NETLAB_OUTSIDE"


def main() -> None:
    if len(sys.argv) < 3 or not set(sys.argv[1].split(",")) <= CONDITIONS or "RAFTLOCK_ENDPOINTS" not in os.environ:
        sys.exit(__doc__)
    if OUTSIDE not in os.environ:
        outside = os.open("/proc/self/ns/net", os.O_RDONLY)
        os.set_inheritable(outside, True)
        os.execvpe("unshare", ["unshare", "--net", "--mount", sys.executable, *sys.argv], os.environ | {OUTSIDE: str(outside)})
    network = build_network(int(os.environ.pop(OUTSIDE)))
    asyncio.run(become_client(network, set(sys.argv[1].split(",")), sys.argv[2:]))


def build_network(outside: int) -> Network:
    """An empty network, in which the namespace of the servers has the name `outside`."""
    if os.path.samestat(os.fstat(outside), os.stat("/proc/self/ns/net")):
        sys.exit(f"tests/faults/behind: {OUTSIDE} is internal")
    LOGS.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "none", LOGS], check=True)
    network = Network(LOGS)
    Path("/run/netns/outside").touch()
    subprocess.run(["mount", "--no-canonicalize", "--bind", f"/proc/{os.getpid()}/fd/{outside}", "/run/netns/outside"], check=True)
    return network


async def become_client(network: Network, conditions: set[str], command: list[str]) -> NoReturn:
    # HAProxy joins the two networks: with one port for each server, or with one port for all.
    client, proxy = network.add_host("client"), network.add_host("proxy")
    servers = os.environ["RAFTLOCK_ENDPOINTS"].split(",")
    ports = dict(enumerate([servers] if "load-balancer" in conditions else [[server] for server in servers], CLIENT_PORT))
    lines = [
        "global",
        "nbthread 1",
        "maxconn 1000",
        "defaults",
        "retries 0",
        "timeout connect 2s",
        "timeout client 1h",
        "timeout server 1h",
    ]
    for port, backends in ports.items():
        lines += [f"listen port-{port}", f"bind {proxy.ip}:{port}", "balance roundrobin"]
        lines += [f"server s{number} {server} namespace outside" for number, server in enumerate(backends)]
    config = network.scratch / "haproxy.conf"
    config.write_text("\n".join(lines) + "\n")
    await network.spawn(proxy, "proxy", ["haproxy", "-db", "-f", config])
    await listening(proxy.ip, CLIENT_PORT)

    address = proxy.ip
    if "dns" in conditions:
        address = f"servers.{DOMAIN}"
        network.cut((await start_dns(network, {address: proxy.ip}))[:1], [client])
    if "latency" in conditions:
        await network.add_latency([client, proxy], ROUND_TRIP_MS)
    os.environ["RAFTLOCK_ENDPOINTS"] = ",".join(f"{address}:{port}" for port in ports)
    os.execvp("nsenter", [*client.wrap, *command])
