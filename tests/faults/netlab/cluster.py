"""RaftLock servers with default timing, each on its own host."""

import asyncio
import contextlib
import enum
import signal
import ssl
import subprocess
import time
import uuid
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path

from raftlock_harness import Process, Rig, until_async
from raftlock_harness.namespaces import Host

from .case import Lab
from .jsonhttp import Endpoint, Json

CLIENT_PORT, PEER_PORT, HTTP_PORT = 50051, 50052, 50053
DOMAIN = "raftlock.test"


class Fault(enum.StrEnum):
    KILLED = enum.auto()
    FROZEN = enum.auto()
    #: From the other servers. Clients still reach the server.
    PARTITIONED = enum.auto()


class Cluster:
    def __init__(self, lab: Lab, size: int = 3, *, prefix: str = "n", binary: str | None = None, ipv6: bool = False) -> None:
        self.network = lab.network
        self.binary = binary or lab.programs.server
        self.hosts = [lab.network.add_host(f"{prefix}{number}", ipv6) for number in range(1, size + 1)]
        self._rig = Rig(lab.network.scratch, lab.network.logs)
        self.processes: dict[Host, Process] = {}
        #: Whether servers and clients address the servers by DNS name.
        self.uses_names = False
        #: Where the servers listen, if not on their own addresses.
        self.listen_host: str | None = None
        self.fsync_delay_ms = 0
        #: The servers' additional environment variables, as `NAME=VALUE`.
        self.variables: list[str] = []
        self.last_resort: Host | None = None
        self.certificates: Path | None = None
        self._endpoints = {host: Endpoint(host.ip, CLIENT_PORT) for host in self.hosts}

    def address(self, host: Host) -> str:
        return f"{host.name}.{DOMAIN}" if self.uses_names else host.literal

    def use_tls(self, also: Sequence[Host] = ()) -> None:
        """Creates certificates that are also valid for the addresses of these hosts."""
        self.certificates = self.network.scratch / f"certificates-{self.hosts[0].name}"
        nodes = ",".join(self.address(host).strip("[]") for host in self.hosts)
        others = ",".join(host.ip for host in (*self.hosts, *also))
        command = [self.binary, "cert", str(self.certificates), "--node", nodes, "--also", others, "--client", "app"]
        subprocess.run(command, check=True, capture_output=True)
        context = ssl.create_default_context(cafile=self.certificates / "app/ca.crt")
        context.load_cert_chain(self.certificates / "app/tls.crt", self.certificates / "app/tls.key")
        for endpoint in self._endpoints.values():
            endpoint.tls = context

    def client_env(self, first: Host | None = None, through: Host | None = None) -> dict[str, str]:
        """The environment of a client that knows all servers, beginning with `first`, or only the load balancer `through`."""
        hosts = sorted(self.hosts, key=lambda host: host != first)
        addresses = [through.ip] if through else [self.address(host) for host in hosts]
        env = {"RAFTLOCK_ENDPOINTS": ",".join(f"{address}:{CLIENT_PORT}" for address in addresses)}
        return env | ({"RAFTLOCK_TLS": str(self.certificates / "app")} if self.certificates else {})

    def others(self, host: Host) -> list[Host]:
        return [other for other in self.hosts if other != host]

    async def start_all(self) -> Host:
        """Starts all servers, and returns the leader once all are ready."""
        for host in self.hosts:
            await self.start(host)
        return await self.settled()

    async def start(self, host: Host) -> None:
        """A server that has run before keeps its options and its data."""
        if host in self.processes:
            self.processes[host].start()
            return
        size, address = len(self.hosts), self.address(host)
        flags = {
            "advertise": f"{address}:{CLIENT_PORT}",
            "peer-advertise": f"{address}:{PEER_PORT}",
            "seeds": ",".join(map(self.address, self.hosts)),
            "bootstrap-expect": size,
            "voters": size,
        }
        security = f"--tls={self.certificates / address.strip('[]')}" if self.certificates else "--insecure"
        options, wrap = [security, *(f"--{flag}={value}" for flag, value in flags.items())], [*host.wrap, "env", *self.variables]
        if host == self.last_resort:
            options.append("--last-resort-leader")
        if self.fsync_delay_ms:
            # With -D the server keeps the process id, so that signals reach it. With --seccomp-bpf no other system call slows down.
            calls, trace = "fsync,fdatasync", self.network.scratch / f"{host.name}.fsyncs"
            inject = f"--inject={calls}:delay_exit={self.fsync_delay_ms}ms"
            wrap += ["strace", "-Dfq", "--seccomp-bpf", f"--trace={calls}", inject, f"--output={trace}"]
        ports, listen = (CLIENT_PORT, PEER_PORT, HTTP_PORT), self.listen_host or host.literal
        self.processes[host] = self._rig.server(*options, name=host.name, host=listen, ports=ports, wrap=wrap, binary=self.binary).process

    def delayed_fsyncs(self) -> int:
        return sum(trace.read_text().count("(DELAYED)") for trace in self.network.scratch.glob("*.fsyncs"))

    async def stop(self, host: Host, how: signal.Signals) -> None:
        self.processes[host].send_signal(how)
        await asyncio.to_thread(self.processes[host].wait)

    @contextlib.contextmanager
    def frozen(self, *hosts: Host) -> Iterator[None]:
        for host in hosts:
            self.processes[host].send_signal(signal.SIGSTOP)
        yield
        for host in hosts:
            self.processes[host].send_signal(signal.SIGCONT)

    @contextlib.asynccontextmanager
    async def failed(self, host: Host, fault: Fault) -> AsyncIterator[float]:
        """The server fails for the duration of the block. Yields the time of the fault."""
        if fault == Fault.KILLED:
            began = time.monotonic()
            await self.stop(host, signal.SIGKILL)
            yield began
            await self.start(host)
        else:
            with self.frozen(host) if fault == Fault.FROZEN else self.network.partitioned([host], self.others(host)):
                yield time.monotonic()

    async def call(self, host: Host, method: str, request: Json, limit: float = 5) -> Json | None:
        return await self._endpoints[host].post(f"/raftlock.v1.RaftLock/{method}", request, limit)

    async def status(self, host: Host) -> Json:
        return await self._endpoints[host].post("/raftlock.v1.Admin/Status", {}, 2) or {}

    async def term(self) -> int:
        """The highest term that any server reports."""
        return max(int(status.get("term", 0)) for status in await asyncio.gather(*map(self.status, self.hosts)))

    async def settled(self) -> Host:
        """Waits until all servers are ready voters with the same leader, and returns that leader."""

        async def common_leader() -> Host | None:
            statuses = await asyncio.gather(*map(self.status, self.hosts))
            leaders = {status.get("leaderName") if status.get("ready") else None for status in statuses}
            voters = [member for member in statuses[0].get("members", []) if member.get("role") in ("leader", "voter")]
            return next((host for host in self.hosts if leaders == {host.name} and len(voters) == len(self.hosts)), None)

        return await until_async("all servers are ready and have the same leader", common_leader)

    async def grants(self, host: Host, metadata_bytes: int = 0) -> bool:
        # The lease outlasts the case: its expiry would only be another write.
        request: Json = {"resourceId": f"probe/{uuid.uuid4()}", "clientId": "probe", "ttlMs": 600_000}
        response = await self.call(host, "Lock", request | ({"metadata": {"note": "x" * metadata_bytes}} if metadata_bytes else {}))
        return bool(response and response.get("success"))

    async def reads(self, host: Host) -> bool:
        return await self.call(host, "GetLock", {"resourceId": "probe"}) is not None

    async def is_ready(self, host: Host) -> bool:
        return bool((await self.status(host)).get("ready"))

    async def insist(self, method: str, request: Json, among: Sequence[Host] = ()) -> Json:
        """Retries a call on all servers, or on those given, until one responds."""

        async def attempt() -> list[Json] | None:
            for host in among or self.hosts:
                if (response := await self.call(host, method, request)) is not None:
                    return [response]
            return None

        return (await until_async(f"a server responds to {method}", attempt))[0]

    async def lock(self, name: str, among: Sequence[Host] = ()) -> int:
        """Acquires a free lock for longer than any case runs. Returns its fencing token."""
        request = {"resourceId": name, "clientId": "lab", "requestId": name, "ttlMs": 3_600_000}
        return int((await self.insist("Lock", request, among))["fencingToken"])

    async def unlock(self, name: str, among: Sequence[Host] = ()) -> None:
        await self.insist("Unlock", {"resourceId": name, "clientId": "lab"}, among)
