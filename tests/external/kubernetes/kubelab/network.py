"""Pod addresses and Services. The scenario's own network namespace is the router between the pods."""

import itertools
from pathlib import Path

from raftlock_harness.namespaces import Host, Router, ip

from .api import HOST, NAMESPACE, endpoints
from .support import Json, run

DOMAIN = "svc.cluster.local"


class Network(Router):
    def __init__(self, directory: Path) -> None:
        super().__init__(HOST)
        self._numbers = itertools.count(1)
        self._rules = ""
        # The route lets the scenario's own clients use Service addresses, which nftables then translates.
        ip("link add services type veth", "link set services up")
        ip(f"route add 10.89.0.0/24 dev services src {HOST}")
        self.resolv_conf = directory / "resolv.conf"
        self.resolv_conf.write_text(f"nameserver {HOST}\nsearch {NAMESPACE}.{DOMAIN} {DOMAIN} cluster.local\noptions ndots:5\n")
        run("mount", "--bind", self.resolv_conf, "/etc/resolv.conf")

    def add_sandbox(self) -> Host:
        """A pod's network namespace. A replacement pod gets another address, as in a real cluster."""
        return self.add_host(f"pod{next(self._numbers)}")

    def route_services(self, services: dict[str, Json], pods: dict[str, Json]) -> None:
        """Like kube-proxy: a new connection goes to a random ready pod, and established connections stay where they are."""
        rules = []
        for service in services.values():
            address, targets = service["spec"]["clusterIP"], sorted(pod["status"]["podIP"] for pod in endpoints(service, pods))
            if address != "None" and targets:
                choices = ", ".join(f"{index} : {target}" for index, target in enumerate(targets))
                rules.append(f"ip daddr {address} dnat to numgen random mod {len(targets)} map {{ {choices} }};")
        chains = (f"chain {hook} {{ type nat hook {hook} priority -100; {' '.join(rules)} }}\n" for hook in ("prerouting", "output"))
        text = f"add table ip services\ndelete table ip services\ntable ip services {{\n{''.join(chains)}}}\n"
        if text != self._rules:
            run("nft", "-f", "-", stdin=text)
            self._rules = text
