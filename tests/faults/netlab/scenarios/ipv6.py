"""Three servers with TLS, the Redis gateway, the dashboard, the command line and all five clients, on hosts that have only IPv6.

The leader is killed. No client loses a lock, and each acquires a new one. A server that listens on `[::]` also serves IPv4 clients,
even where the system's default is IPv6 only.
"""

import asyncio
import sys
from functools import partial

from raftlock_harness import WAIT_SECONDS, run
from raftlock_harness.namespaces import Host

from ..case import Case, Lab
from ..cluster import Cluster, Fault
from ..driver import Driver
from ..services import mount_over
from ..workloads import Holders
from .latency import TTL

#: Sends the arguments to the gateway as one command, and prints the first line of the reply.
REDIS_CLIENT = r"""
import socket, sys
gateway = socket.create_connection(("::1", 6380)).makefile("rw", newline="")
gateway.write(f"*{len(sys.argv) - 1}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in sys.argv[1:]))
gateway.flush()
print(gateway.readline())
"""
HTTP_CLIENT = (
    "import http.client; page = http.client.HTTPConnection('::1', 8080); page.request('GET', '/'); print(page.getresponse().status)"
)


async def first_lines(lab: Lab, host: Host, env: dict[str, str], count: int, *command: str) -> str:
    """Starts a process, and returns the last of its first `count` lines."""
    process = await lab.network.spawn(host, "commands", command, env, piped=True)
    assert process.stdout
    return [(await asyncio.wait_for(process.stdout.readline(), WAIT_SECONDS)).decode().strip() for _ in range(count)][-1]


async def failover(lab: Lab, uses_names: bool) -> None:
    cluster, apps = Cluster(lab, ipv6=True), lab.network.add_host("apps", ipv6=True)
    if uses_names:
        cluster.uses_names, cluster.listen_host = True, "[::]"
        hosts = lab.network.scratch / "hosts"
        hosts.write_text("::1 localhost\n" + "".join(f"{host.ip} {cluster.address(host)}\n" for host in cluster.hosts))
        mount_over(hosts, "/etc/hosts")
    cluster.use_tls()
    leader = await cluster.start_all()
    env = cluster.client_env(first=leader)

    async def check(what: str, expected: str, *command: str, line: int = 1) -> None:
        output = await first_lines(lab, apps, env, line, *command)
        lab.report.check(what, "result", "ok" if output.startswith(expected) else output, output.startswith(expected), expected)

    redis = [sys.executable, "-c", REDIS_CLIENT]
    await check("gateway starts", "listening on [::1]:6380", cluster.binary, "redis", "--listen=[::1]:6380")
    await check("gateway acquires", "+OK", *redis, "SET", "redis", "mine", "NX", "EX", "600")
    await check("dashboard starts", "http://[::1]:8080/", cluster.binary, "dashboard", "--page-port=8080", line=2)
    await check("dashboard serves", "200", sys.executable, "-c", HTTP_CLIENT)
    drivers = await Driver.start_each(lab, lab.programs.clients, apps, env)
    holders = await Holders.start(cluster, drivers, TTL)

    async with cluster.failed(leader, Fault.KILLED):
        await asyncio.sleep(TTL + 2)
        lost = await holders.lost(cluster.others(leader))
        for driver in drivers:
            works = not lost[driver.client] and await driver.acquires("after", "wait=30000")
            lab.report.check(driver.client, "result", "ok" if works else "failed", works, "old locks kept, and a new one acquired")
        await check("gateway releases", ":1", *redis, "DELIFEQ", "redis", "mine")
        await check("raftlock run", "ran", cluster.binary, "run", "job", "echo", "ran")


async def dual_stack(lab: Lab) -> None:
    cluster = Cluster(lab)
    cluster.listen_host = "[::]"
    for host in cluster.hosts:
        run(*host.wrap, "sh", "-c", "echo 1 > /proc/sys/net/ipv6/bindv6only")
    leader = await cluster.start_all()
    lab.report.check("IPv4 client", "result", "ok", await cluster.grants(leader), "a grant")
    output = await first_lines(lab, leader, {"RAFTLOCK_ENDPOINTS": "[::1]:50051"}, 1, cluster.binary, "run", "job", "echo", "ok")
    lab.report.check("IPv6 client", "result", output, output == "ok", "ok")


CASES = [
    Case("addresses", partial(failover, uses_names=False)),
    Case("names", partial(failover, uses_names=True)),
    Case("dual-stack", dual_stack),
]
