"""What clients with the manual's endpoints notice when a node is lost, and in a rollout that outruns their DNS cache."""

import itertools
import math
import re
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from raftlock_harness.namespaces import Host

from .. import api
from ..container import CPU_REQUEST
from ..driver import Driver
from ..lab import Lab, servers
from ..support import check, mentions, run, same, spawn, until
from ..tools import MANUAL
from . import frontends
from .availability import PAUSE_SECONDS_MAX, TTL_MS, measures_pauses, stays_available
from .tokens import set_acl

#: Longer than the TTL. A real Service keeps the pod of a lost node for about 45 s.
OUTAGE_SECONDS = 12

#: The election is over by then, so a new client's pause is its own.
ELECTION_SECONDS = 3


def with_the_manuals_endpoints(lab: Lab) -> None:
    (endpoints,) = re.findall(r"name: RAFTLOCK_ENDPOINTS\s+value: (\S+)", MANUAL)
    acl = install(lab, endpoints)
    application = Application(lab, endpoints)

    for role in ("leader", "follower"):
        with application.stays_available():
            lose_node(lab, application, role)
        lab.await_voters(3)

    with application.stays_available(), outdated_dns(lab, application), lab.stops(servers(3)):
        lab.step("replace every server before the clients' DNS cache expires")
        lab.upgrade(acl, "--set=history=1MiB")
        # Any lock that the clients cannot renew expires meanwhile.
        time.sleep(OUTAGE_SECONDS)


def install(lab: Lab, endpoints: str) -> str:
    """Installs the servers with Raft's default timing, and the gateway. Returns Helm's flag for the ACL file."""
    lab.step("install")
    lab.kubelet.node.timing.clear()
    lab.kubelet.dns.cached_for = set()
    lab.issue_certificates()
    frontends.enable(lab)
    acl = set_acl(lab, '[app]\nlock = ["*"]\n' + frontends.acl(lab))
    mentions(lab.upgrade(acl), f"RAFTLOCK_ENDPOINTS={endpoints}\n")
    lab.await_voters(3)
    frontends.await_ready(lab)
    return acl


class Application:
    """Every kind of client, in a pod of its own."""

    def __init__(self, lab: Lab, endpoints: str) -> None:
        self._lab, self._endpoints = lab, endpoints
        self.host: Host = lab.kubelet.node.network.add_sandbox()
        self._wrapper = [*CPU_REQUEST, *self.host.wrap]
        self._cli = [*self._wrapper, str(lab.programs.raftlock), f"--endpoints={endpoints}", f"--tls={lab.certs / 'app'}"]
        self.gateways: list[str] = [pod["status"]["podIP"] for pod in lab.pods("raftlock-redis").values()]
        self._numbers = itertools.count()

    def connect(self, client: str) -> Driver:
        return self._lab.connect(client, *self._wrapper, endpoints=self._endpoints)

    def lock_with_new_cli(self) -> None:
        run(*self._cli, "run", "new:cli", "--", "true")

    @contextmanager
    def stays_available(self) -> Iterator[None]:
        """No client library, gateway or `raftlock run` loses its lock, or pauses for long."""
        name = f"held:cli:{next(self._numbers)}"
        finished = self._lab.directory / name
        job = ["sh", "-c", 'while [ ! -e "$0" ]; do sleep 1; done', str(finished)]
        holder = spawn(self._lab.directory / "run.log", *self._cli, "run", name, f"--ttl={TTL_MS}ms", "--", *job)
        until("`raftlock run` holds its lock", lambda: "app/" in run(*self._cli, "list", name))

        gateways = {
            f"gateway {address}": partial(self._renew_through_gateway, address, f"invoice:{name}:{address}") for address in self.gateways
        }
        for address in self.gateways:
            same(self._redis(address, f"SET invoice:{name}:{address} mine NX PX {2 * TTL_MS}"), "+OK", "the gateway's reply")
        with measures_pauses(self._lab, gateways), stays_available(self._lab, self.connect):
            yield

        finished.touch()
        same(holder.wait(), 0, "the exit code of `raftlock run`")

    def _renew_through_gateway(self, address: str, key: str) -> None:
        """Retries errors, as a Redis lock library does, for as long as the key's longest lease."""
        deadline = time.monotonic() + 2 * TTL_MS / 1000
        while (reply := self._redis(address, f"PEXPIRE {key} {TTL_MS}")).startswith("-"):
            self._lab.step(f"gateway {address}: {reply}")
            check(time.monotonic() < deadline, f"gateway {address} should recover before the lock expires")
            time.sleep(0.1)
        same(reply, ":1", "the reply to a renewal")

    def _redis(self, address: str, command: str) -> str:
        auth = f"AUTH {(self._lab.directory / 'billing.token').read_text()}"
        replies = frontends.redis(self._lab, auth, command, address=address)
        return replies[1] if replies[0] == "+OK" else replies[0]


def lose_node(lab: Lab, application: Application, role: str) -> None:
    """Black-holes a server with this role. New clients make their first call during the outage."""
    newcomers = {client: application.connect(client) for client in lab.programs.clients}
    # The first endpoint is the worst to lose, because clients try it first.
    first = servers(3)[0]
    lab.in_pod("transfer-leader", first if role == "leader" else servers(3)[1])
    # A transfer pauses grants too, which must not add to the pause of the outage.
    until("every server is ready", lambda: all(map(api.is_pod_ready, lab.server_pods().values())))

    lab.step(f"lose the node of {first}, a {role}")
    with lab.unreachable(first):
        ends = time.monotonic() + OUTAGE_SECONDS
        time.sleep(ELECTION_SECONDS)
        pauses = {client: duration(partial(driver.ask, f"new lock new:{client}", "held")) for client, driver in newcomers.items()}
        pauses["cli"] = duration(application.lock_with_new_cli)
        time.sleep(max(0, ends - time.monotonic()))
        check(api.is_pod_ready(lab.server_pods()[first]), "the Service should still route to the lost pod")

    lab.step("first call of a new client: " + ", ".join(f"{client} {pause:.2f} s" for client, pause in pauses.items()))
    check(max(pauses.values()) <= PAUSE_SECONDS_MAX, f"a first call should take at most {PAUSE_SECONDS_MAX} s")
    for driver in newcomers.values():
        driver.close()


def duration(call: Callable[[], object]) -> float:
    began = time.monotonic()
    call()
    return time.monotonic() - began


@contextmanager
def outdated_dns(lab: Lab, application: Application) -> Iterator[None]:
    """The clients and the gateways keep getting the servers' current addresses, while the servers get each other's new ones."""
    dns = lab.kubelet.dns
    dns.cached_for = {api.HOST, application.host.ip, *application.gateways}
    dns.cache_seconds = math.inf
    names = [f"{name}.raftlock-peers.{api.NAMESPACE}.svc" for name in servers(3)]
    cached = {socket.gethostbyname(name) for name in names}
    yield
    same({socket.gethostbyname(name) for name in names}, cached, "the addresses in the clients' DNS cache")
    same(cached & {pod["status"]["podIP"] for pod in lab.server_pods().values()}, set(), "the cached addresses that still work")
