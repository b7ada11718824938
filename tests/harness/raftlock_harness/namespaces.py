"""Network namespaces, and the links between them. Needs Linux, root and iproute2."""

import ctypes
import itertools
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from .process import run

CLONE_NEWNET = 0x40000000

#: Runs a command as the first process of new network, mount and PID namespaces. If the caller dies, so does `unshare`, then the
#: command, and with the command every process in its PID namespace.
ISOLATE = ("setpriv", "--pdeathsig=KILL", "unshare", "--net", "--mount", "--pid", "--kill-child", "--mount-proc")


@dataclass(frozen=True)
class Host:
    """A network namespace with one link, to the router."""

    name: str
    ip: str

    @property
    def literal(self) -> str:
        """The IP address as it is written before a port."""
        return f"[{self.ip}]" if ":" in self.ip else self.ip

    @property
    def path(self) -> str:
        return f"/run/netns/{self.name}"

    @property
    def wrap(self) -> list[str]:
        """The prefix that runs a command on this host, in the same process."""
        return ["nsenter", f"--net={self.path}"]


class Router:
    """Turns the caller's network namespace into the router between hosts. The caller must have its own network and mount namespaces."""

    def __init__(self, address: str) -> None:
        """The hosts get the other addresses in the router's /24 network."""
        self.address = address
        addresses = (f"{address.rpartition('.')[0]}.{number}" for number in itertools.count(1))
        self._free_addresses = (free for free in addresses if free != address)
        Path("/run/netns").mkdir(exist_ok=True)
        run("mount", "-t", "tmpfs", "none", "/run/netns")
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        ip("link set lo up", f"addr add {address}/32 dev lo")

    def add_host(self, name: str, ipv6: bool = False) -> Host:
        """The router's end of the link is `to-NAME`. With `ipv6`, the host has no IPv4 address, not even on loopback."""
        address, router, options = next(self._free_addresses), self.address, ""
        if ipv6:
            Path("/proc/sys/net/ipv6/conf/all/forwarding").write_text("1")
            address, router, options = f"fd77::{address.rpartition('.')[2]}", "fd77::ffff", "nodad"
        host = Host(name, address)
        ip(
            f"netns add {name}",
            f"link add name to-{name} type veth peer name eth0 netns {name}",
            f"addr add {router} dev to-{name} {options}",
            f"link set to-{name} up",
            f"route add {host.ip} dev to-{name}",
        )
        ip(
            "link set lo up",
            "link set eth0 up",
            f"addr add {host.ip} dev eth0 {options}",
            f"route add {router} dev eth0",
            f"route add default via {router}",
            *(["addr del 127.0.0.1/8 dev lo"] if ipv6 else []),
            on=host,
        )
        return host

    def remove_host(self, host: Host) -> None:
        """Packets to the host's address are dropped from now on."""
        ip(f"link del to-{host.name}", f"netns del {host.name}", f"route add blackhole {host.ip}")


@contextmanager
def private_loopback() -> Iterator[None]:
    """Moves this thread, and the processes that it starts, into a new network namespace that has only a loopback interface."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/thread-self/ns/net") as original:
        if libc.unshare(CLONE_NEWNET) != 0:
            raise OSError(f"cannot create a network namespace: {os.strerror(ctypes.get_errno())}; run this test as root")
        try:
            ip("link set lo up")
            yield
        finally:
            if libc.setns(original.fileno(), CLONE_NEWNET) != 0:
                raise OSError(f"cannot leave the network namespace: {os.strerror(ctypes.get_errno())}")


def ip(*commands: str, on: Host | None = None) -> None:
    run(*(on.wrap if on else []), "ip", "-batch", "-", stdin="\n".join(commands) + "\n")
