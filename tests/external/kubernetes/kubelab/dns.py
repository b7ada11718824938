"""Cluster DNS: the A or AAAA records of Services and of the pods behind headless Services, by default with one cache for all pods."""

import socket
import struct
import time

from .api import NAMESPACE, Mirror, endpoints
from .network import DOMAIN, Network
from .support import in_background

HEADER_BYTES = 12
TYPE_A, TYPE_AAAA = 1, 28
NXDOMAIN = 3


class Dns:
    def __init__(self, services: Mirror, pods: Mirror, network: Network) -> None:
        self._services, self._pods, self._address = services, pods, network.gateway
        self._family, self._type = (socket.AF_INET6, TYPE_AAAA) if network.is_ipv6 else (socket.AF_INET, TYPE_A)
        #: Names that do not resolve for now.
        self.hidden: set[str] = set()
        #: Like CoreDNS's `cache 30`, which also remembers that a name does not exist.
        self.cache_seconds = 30.0
        #: If set, only queries from these addresses use the cache, as with a separate cache on each node.
        self.cached_for: set[str] | None = None
        #: When each name and record type was looked up, and the result.
        self._cache: dict[tuple[str, int], tuple[float, list[str] | None]] = {}
        self._socket = socket.socket(self._family, socket.SOCK_DGRAM)
        self._socket.bind((self._address, 53))
        in_background(self._serve)

    def _records(self) -> dict[str, list[str]]:
        records = {f"kubernetes.default.{DOMAIN}": [self._address]}
        for name, service in self._services.objects.items():
            domain = f"{name}.{NAMESPACE}.{DOMAIN}"
            if service["spec"]["clusterIP"] != "None":
                records[domain] = [service["spec"]["clusterIP"]]
                continue
            for pod in endpoints(service, self._pods.objects):
                records.setdefault(domain, []).append(pod["status"]["podIP"])
                if pod["spec"].get("subdomain") == name:
                    records[f"{pod['spec']['hostname']}.{domain}"] = [pod["status"]["podIP"]]
        return records

    def _resolve(self, name: str, kind: int, sender: str) -> list[str] | None:
        if self.cached_for is None or sender in self.cached_for:
            addresses = self._resolve_with_cache(name, kind)
        else:
            addresses = self._records().get(name)
        return None if name in self.hidden else addresses

    def _resolve_with_cache(self, name: str, kind: int) -> list[str] | None:
        cached, now = self._cache.get((name, kind)), time.monotonic()
        if not cached or now >= cached[0] + self.cache_seconds:
            cached = self._cache[name, kind] = (now, self._records().get(name))
        return cached[1]

    def _serve(self) -> None:
        while True:
            query, sender = self._socket.recvfrom(512)
            try:
                self._socket.sendto(self._respond(query, sender[0]), sender)
            except OSError:
                continue  # The pod is gone.

    def _respond(self, query: bytes, sender: str) -> bytes:
        labels, at = [], HEADER_BYTES
        while length := query[at]:
            labels.append(query[at + 1 : at + 1 + length].decode())
            at += 1 + length
        (kind,) = struct.unpack_from("!H", query, at + 1)
        addresses = self._resolve(".".join(labels).lower(), kind, sender)
        answers = [socket.inet_pton(self._family, address) for address in addresses or [] if kind == self._type]
        header = query[:2] + struct.pack("!5H", 0x8580 | (0 if addresses else NXDOMAIN), 1, len(answers), 0, 0)
        # 0xC00C points to the name in the question.
        records = (struct.pack("!3HIH", 0xC00C, kind, 1, 5, len(answer)) + answer for answer in answers)
        return header + query[HEADER_BYTES : at + 5] + b"".join(records)
