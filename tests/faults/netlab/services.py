"""DNS servers, load balancers and proxies, each on its own host."""

import asyncio
import re
import signal
import subprocess
from asyncio.subprocess import Process
from collections.abc import Mapping, Sequence
from pathlib import Path

from raftlock_harness import ROOT, until_async
from raftlock_harness.namespaces import Host

from .cluster import CLIENT_PORT, HTTP_PORT
from .network import Network


def advised(pattern: str) -> str:
    """The first group of a pattern in the manual's page on networking, so that a case tests the advice as it is written."""
    match = re.search(pattern, (ROOT / "docs/operations/networking.md").read_text())
    assert match, f"networking.md lacks {pattern}"
    return match[1]


async def start_dns(network: Network, records: Mapping[str, str]) -> list[Host]:
    """Starts two DNS servers, and lists them in a private resolv.conf without options: a dead server costs 5 s per lookup."""
    hosts = [network.add_host(name) for name in ("dns1", "dns2")]
    for host in hosts:
        flags = ["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/#/", "--log-queries"]
        await network.spawn(host, host.name, ["dnsmasq", *flags, *(f"--host-record={name},{ip}" for name, ip in records.items())])
        await listening(host.ip, 53)
    resolv_conf = network.scratch / "resolv.conf"
    resolv_conf.write_text("".join(f"nameserver {host.ip}\n" for host in hosts))
    mount_over(resolv_conf, "/etc/resolv.conf")
    return hosts


def mount_over(file: Path, target: str) -> None:
    """Replaces a file in the mount namespace of the case only."""
    subprocess.run(["mount", "--bind", file, target], check=True)


async def listening(ip: str, port: int) -> None:
    async def accepts() -> bool:
        try:
            (await asyncio.open_connection(ip, port))[1].close()
        except OSError:
            return False
        return True

    await until_async(f"{ip}:{port} accepts connections", accepts)


class Balancer:
    """Distributes TCP connections round robin. Like a Kubernetes Service, it never closes a connection that is established."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.host = network.add_host("lb")
        self.config = network.scratch / "lb.conf"
        self.process: Process | None = None

    async def route_to(self, servers: Sequence[Host]) -> None:
        """Starts the load balancer, or reloads it. Existing connections stay where they are."""
        raise NotImplementedError


class HAProxy(Balancer):
    MODE = "tcp"

    def __init__(self, network: Network, server_options: str = "") -> None:
        super().__init__(network)
        self.socket = network.scratch / "lb.sock"
        self.server_options = server_options

    async def route_to(self, servers: Sequence[Host]) -> None:
        backends = "".join(f"    server {host.name} {host.ip}:{CLIENT_PORT} {self.server_options}\n" for host in servers)
        self.config.write_text(
            f"global\n    nbthread 1\n    maxconn 1000\n    log stderr format iso local0\n    stats socket {self.socket} level admin\n"
            f"listen raftlock\n    bind {self.host.ip}:{CLIENT_PORT}\n    mode {self.MODE}\n    log global\n    option tcplog\n"
            "    timeout connect 2s\n    timeout client 1h\n    timeout server 1h\n"
            f"    balance roundrobin\n    option httpchk GET /readyz\n{backends}"
        )
        takes_over = ["-sf", str(self.process.pid)] if self.process else []
        self.process = await self.network.spawn(self.host, "lb", ["haproxy", "-db", "-f", self.config, *takes_over])
        await listening(self.host.ip, CLIENT_PORT)

    def check_health(self, uses_tls: bool) -> None:
        self.server_options = self._health_check() + (" check-ssl verify none" if uses_tls else "")

    def _health_check(self) -> str:
        return advised(r"default-server (check .*)")


class HttpHAProxy(HAProxy):
    """Terminates HTTP/2 and HTTP/1.1, and distributes requests instead of connections."""

    MODE = "http"


class Service(HAProxy):
    """Refuses new connections while no server is healthy, as a Kubernetes Service without endpoints does. HAProxy would accept them."""

    def _health_check(self) -> str:
        """Checks /readyz as the readiness probe in deploy/kubernetes does."""
        return f"check port {HTTP_PORT} inter 2s fall 3 rise 1"

    async def route_to(self, servers: Sequence[Host]) -> None:
        await super().route_to(servers)
        self._follower = asyncio.create_task(self._follow_health())

    async def _follow_health(self) -> None:
        while True:
            backend = next(line for line in await self._ask("show stat") if line.startswith("raftlock,BACKEND,"))
            await self._ask(f"{'disable' if ',DOWN,' in backend else 'enable'} frontend raftlock")
            await asyncio.sleep(0.25)

    async def _ask(self, command: str) -> list[str]:
        reader, writer = await asyncio.open_unix_connection(self.socket)
        writer.write(f"{command}\n".encode())
        response = await reader.read()
        writer.close()
        return response.decode().splitlines()


class Nginx(Balancer):
    """Has no health checks: it only avoids a server for `fail_timeout` after that server has refused a connection."""

    async def route_to(self, servers: Sequence[Host]) -> None:
        backends = " ".join(f"server {host.ip}:{CLIENT_PORT} fail_timeout=1s;" for host in servers)
        self.config.write_text(
            f"include /etc/nginx/modules-enabled/*stream.conf;\ndaemon off;\npid {self.network.scratch}/nginx.pid;\n"
            "error_log stderr info;\nevents {}\n"
            f"stream {{\n    upstream raftlock {{ {backends} }}\n"
            f"    server {{ listen {self.host.ip}:{CLIENT_PORT}; proxy_connect_timeout 2s; proxy_pass raftlock; }}\n}}\n"
        )
        if self.process:
            self.process.send_signal(signal.SIGHUP)
        else:
            self.process = await self.network.spawn(self.host, "lb", ["nginx", "-e", "stderr", "-c", self.config])
        await listening(self.host.ip, CLIENT_PORT)


class GrpcNginx(Balancer):
    """Terminates HTTP/2, and sends GOAWAY after `keepalive_requests` requests and at each reload."""

    LISTEN_OPTIONS = "http2"
    LOCATION = "grpc_pass grpc://raftlock;"

    def __init__(self, network: Network, settings: str = "") -> None:
        super().__init__(network)
        self.settings = settings
        self.access_log = network.scratch / "access.log"

    async def route_to(self, servers: Sequence[Host]) -> None:
        scratch = self.network.scratch
        backends = " ".join(f"server {host.ip}:{CLIENT_PORT};" for host in servers)
        self.config.write_text(
            # Each open request has its own connection to a server, and the default allows only 512 connections in all.
            f"daemon off;\npid {scratch}/nginx.pid;\nerror_log stderr info;\nevents {{ worker_connections 1000; }}\n"
            f"http {{\n    log_format reads '$connection $uri';\n    access_log {self.access_log} reads;\n"
            f"    upstream raftlock {{ {backends} }}\n"
            f"    server {{\n        listen {self.host.ip}:{CLIENT_PORT} {self.LISTEN_OPTIONS};\n        {self.settings}\n"
            f"        location / {{ {self.LOCATION} }}\n    }}\n}}\n"
        )
        if self.process:
            self.process.send_signal(signal.SIGHUP)
        else:
            self.process = await self.network.spawn(self.host, "lb", ["nginx", "-e", "stderr", "-c", self.config])
        await listening(self.host.ip, CLIENT_PORT)

    def reading_connections(self) -> int:
        """How many connections have carried a `GetLock`."""
        return len({line for line in self.access_log.read_text().splitlines() if line.endswith("/GetLock")})


class HttpNginx(GrpcNginx):
    """Speaks HTTP/1.1 on both sides. Without TLS, servers accept an IP address as `Host`, but not the name of the upstream."""

    LISTEN_OPTIONS = ""
    LOCATION = "proxy_pass http://raftlock; proxy_http_version 1.1; proxy_set_header Host $http_host;"
