"""Three etcd servers with default timing, for comparison."""

import asyncio
import base64
import contextlib
import signal
from asyncio.subprocess import Process
from collections.abc import Iterator
from pathlib import Path

from raftlock_harness import until_async
from raftlock_harness.namespaces import Host

from .case import Lab
from .jsonhttp import Endpoint

CLIENT_PORT, PEER_PORT = 2379, 2380

#: `etcdctl lock` has no timeout of its own. This is the default `--command-timeout` of the other commands.
LOCK_LIMIT = 5


class Etcd:
    def __init__(self, lab: Lab, binary: str) -> None:
        self.network, self.binary = lab.network, binary
        self.hosts = [lab.network.add_host(f"e{number}") for number in (1, 2, 3)]
        self.processes: dict[Host, Process] = {}
        self.version = ""
        self._endpoints = {host: Endpoint(host.ip, CLIENT_PORT) for host in self.hosts}

    async def start_all(self) -> Host:
        """Starts all servers, and returns the leader."""
        for host in self.hosts:
            client, peer = f"http://{host.ip}:{CLIENT_PORT}", f"http://{host.ip}:{PEER_PORT}"
            flags = {
                "name": host.name,
                "data-dir": self.network.scratch / host.name,
                "listen-client-urls": client,
                "advertise-client-urls": client,
                "listen-peer-urls": peer,
                "initial-advertise-peer-urls": peer,
                "initial-cluster": ",".join(f"{member.name}=http://{member.ip}:{PEER_PORT}" for member in self.hosts),
            }
            command = [self.binary, *(f"--{flag}={value}" for flag, value in flags.items())]
            self.processes[host] = await self.network.spawn(host, host.name, command)
        return await until_async("etcd has a leader", self._leader)

    async def _leader(self) -> Host | None:
        for host in self.hosts:
            status = await self._endpoints[host].post("/v3/maintenance/status", {}, 2)
            if status and status.get("leader") == status["header"]["member_id"]:
                self.version = status["version"]
                return host
        return None

    @contextlib.contextmanager
    def frozen(self, host: Host) -> Iterator[None]:
        self.processes[host].send_signal(signal.SIGSTOP)
        yield
        self.processes[host].send_signal(signal.SIGCONT)

    async def writes(self, host: Host) -> bool:
        return await self._endpoints[host].post("/v3/kv/put", {"key": base64.b64encode(b"probe").decode()}, 5) is not None

    async def etcdctl_locks(self, client: Host, first: Host, name: str) -> bool:
        """Whether a new `etcdctl` process that knows all servers acquires and releases the lock."""
        endpoints = ",".join(f"{host.ip}:{CLIENT_PORT}" for host in sorted(self.hosts, key=lambda host: host != first))
        command = [str(Path(self.binary).with_name("etcdctl")), f"--endpoints={endpoints}", "lock", name, "true"]
        process = await self.network.spawn(client, "etcdctl", command)
        try:
            return await asyncio.wait_for(process.wait(), LOCK_LIMIT) == 0
        except TimeoutError:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            return False
