"""Partitions and latency.

Each host is a network namespace with one link to the router, which is the namespace of the case itself. Faults apply to forwarded
packets only, so the case reaches every host without delay at all times.
"""

import asyncio
import contextlib
import itertools
import os
import statistics
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from raftlock_harness import run
from raftlock_harness.namespaces import Host, Router, ip

ROUTER = "10.77.0.254"

# A connection to a closed port is refused after exactly one round trip.
TIME_ONE_ROUND_TRIP = """
import socket, sys, time
for _ in range(5):
    began = time.monotonic()
    socket.socket().connect_ex((sys.argv[1], 1))
    print(time.monotonic() - began)
"""


class Network(Router):
    def __init__(self, logs: Path) -> None:
        super().__init__(ROUTER)
        self.logs = logs
        #: In memory, so that other users of the disk do not affect the measurements.
        self.scratch = logs / "scratch"
        self.scratch.mkdir(exist_ok=True)
        run("mount", "-t", "tmpfs", "none", self.scratch)

    async def spawn(
        self, host: Host | None, log: str, command: Sequence[str | Path], env: Mapping[str, str] | None = None, piped: bool = False
    ) -> Process:
        """Starts a process that is killed when this one exits. Its output goes to the log, except for stdout if it is `piped`."""
        with (self.logs / f"{log}.log").open("a") as file:
            return await asyncio.create_subprocess_exec(
                *("setpriv", "--pdeathsig=KILL", *(host.wrap if host else [])),
                *command,
                env={**os.environ, **(env or {})},
                stdin=PIPE if piped else DEVNULL,
                stdout=PIPE if piped else file,
                stderr=file,
            )

    async def add_latency(self, hosts: Iterable[Host], round_trip_ms: float, to: Host | None = None) -> None:
        """Delays every packet between two of the hosts, or only between them and `to`, by half of the round-trip time, with jitter."""
        command = [sys.executable, str(Path(__file__).with_name("delay.py")), "delay", str(round_trip_ms / 2)]
        line = await self.spawn(None, "delay", command, piped=True)
        if not line.stdout or not await line.stdout.readline():
            raise OSError("the delay line did not start: it needs /dev/net/tun")
        pairs = [pair for host in hosts for pair in ((host, to), (to, host))] if to else list(itertools.permutations(hosts, 2))
        rules = [f"rule add pref 200 iif to-{one.name} to {other.ip} lookup 200" for one, other in pairs]
        ip("route add default dev delay table 200", *rules)

    async def round_trip_ms(self, one: Host, other: Host) -> float:
        timer = await self.spawn(one, "round-trip", [sys.executable, "-c", TIME_ONE_ROUND_TRIP, other.ip], piped=True)
        return 1000 * statistics.median(map(float, (await timer.communicate())[0].split()))

    def cut(self, these: Iterable[Host], those: Iterable[Host]) -> list[str]:
        """Silently drops all packets between the two groups. Returns the routing rules that do so."""
        pairs = {pair for one, other in itertools.product(these, those) for pair in ((one, other), (other, one)) if one != other}
        rules = [f"pref 100 from {sender.ip} to {receiver.ip} blackhole" for sender, receiver in pairs]
        ip(*(f"rule add {rule}" for rule in rules))
        return rules

    def drop(self, senders: Iterable[Host], receivers: Iterable[Host], match: str) -> None:
        """Silently drops the packets from `senders` to `receivers` that an nftables expression matches."""
        sources, targets = (", ".join(host.ip for host in hosts) for hosts in (senders, receivers))
        rule = f"ip saddr {{ {sources} }} ip daddr {{ {targets} }} {match} drop"
        run("nft", "-f", "-", stdin=f"table ip faults {{ chain forward {{ type filter hook forward priority 0; {rule}; }}; }}\n")

    @contextlib.contextmanager
    def partitioned(self, these: Iterable[Host], those: Iterable[Host]) -> Iterator[None]:
        rules = self.cut(these, those)
        yield
        ip(*(f"rule del {rule}" for rule in rules))
