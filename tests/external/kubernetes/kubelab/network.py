"""Pod addresses and Services. The scenario's own network namespace is the router between the pods."""

import itertools
from pathlib import Path

from raftlock_harness.namespaces import Host, Router, ip

from .api import HOST, HOST_IPV6, NAMESPACE, endpoints
from .support import Json, run

DOMAIN = "svc.cluster.local"
SERVICES, SERVICES_IPV6 = "10.89.0.0/24", "fd00:89::/112"


class Network(Router):
    def __init__(self, directory: Path, is_ipv6: bool) -> None:
        """With `is_ipv6`, pods and Services have no IPv4 address."""
        super().__init__(HOST)
        self.is_ipv6 = is_ipv6
        #: Where pods reach DNS and the API server.
        self.gateway = HOST_IPV6 if is_ipv6 else HOST
        if is_ipv6:
            Path("/proc/sys/net/ipv6/conf/all/forwarding").write_text("1")
            Path("/proc/sys/net/ipv6/conf/default/accept_dad").write_text("0")
            ip(f"addr add {HOST_IPV6}/128 dev lo nodad", "link add services type veth peer name services-peer", "link set services-peer up")
        else:
            ip("link add services type veth")
        self._numbers = itertools.count(1)
        self._rules = ""
        # The route lets the scenario's own clients use Service addresses, which nftables then translates.
        ip("link set services up", f"route add {SERVICES_IPV6 if is_ipv6 else SERVICES} dev services src {self.gateway}")
        self.resolv_conf = directory / "resolv.conf"
        self.resolv_conf.write_text(f"nameserver {self.gateway}\nsearch {NAMESPACE}.{DOMAIN} {DOMAIN} cluster.local\noptions ndots:5\n")
        run("mount", "--bind", self.resolv_conf, "/etc/resolv.conf")

    def add_sandbox(self) -> Host:
        """A pod's network namespace. A replacement pod gets another address, as in a real cluster."""
        number = next(self._numbers)
        host = self.add_host(f"pod{number}")
        if not self.is_ipv6:
            return host
        host = Host(host.name, f"fd00:88::1:{number}")
        ip(f"addr add fe80::1/64 dev to-{host.name} nodad", f"route add {host.ip} dev to-{host.name}")
        ip("addr flush dev eth0", f"addr add {host.ip}/128 dev eth0 nodad", "addr add fe80::2/64 dev eth0 nodad", on=host)
        ip("route add default via fe80::1 dev eth0", on=host)
        return host

    def route_services(self, services: dict[str, Json], pods: dict[str, Json]) -> None:
        """Like kube-proxy: a new connection goes to a random ready pod, and established connections stay where they are."""
        rules, family = [], "ip6" if self.is_ipv6 else "ip"
        for service in services.values():
            address, targets = service["spec"]["clusterIP"], sorted(pod["status"]["podIP"] for pod in endpoints(service, pods))
            if address != "None" and targets:
                choices = ", ".join(f"{index} : {target}" for index, target in enumerate(targets))
                rules.append(f"{family} daddr {address} dnat to numgen random mod {len(targets)} map {{ {choices} }};")
        chains = (f"chain {hook} {{ type nat hook {hook} priority -100; {' '.join(rules)} }}\n" for hook in ("prerouting", "output"))
        text = f"add table {family} services\ndelete table {family} services\ntable {family} services {{\n{''.join(chains)}}}\n"
        if text != self._rules:
            run("nft", "-f", "-", stdin=text)
            self._rules = text
