"""Cluster DNS: the A records of Services and of the pods behind headless Services."""

import socket
import struct

from .api import HOST, NAMESPACE, Mirror, endpoints
from .network import DOMAIN
from .support import in_background

HEADER_BYTES = 12
TYPE_A = 1
NXDOMAIN = 3


class Dns:
    def __init__(self, services: Mirror, pods: Mirror) -> None:
        self._services, self._pods = services, pods
        #: Names that do not resolve for now.
        self.hidden: set[str] = set()
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind((HOST, 53))
        in_background(self._serve)

    def _records(self) -> dict[str, list[str]]:
        records = {f"kubernetes.default.{DOMAIN}": [HOST]}
        for name, service in self._services.objects.items():
            domain = f"{name}.{NAMESPACE}.{DOMAIN}"
            if service["spec"]["clusterIP"] != "None":
                records[domain] = [service["spec"]["clusterIP"]]
                continue
            for pod in endpoints(service, self._pods.objects):
                records.setdefault(domain, []).append(pod["status"]["podIP"])
                if pod["spec"].get("subdomain") == name:
                    records[f"{pod['spec']['hostname']}.{domain}"] = [pod["status"]["podIP"]]
        return {name: addresses for name, addresses in records.items() if name not in self.hidden}

    def _serve(self) -> None:
        while True:
            query, sender = self._socket.recvfrom(512)
            try:
                self._socket.sendto(self._respond(query), sender)
            except OSError:
                continue  # The pod is gone.

    def _respond(self, query: bytes) -> bytes:
        labels, at = [], HEADER_BYTES
        while length := query[at]:
            labels.append(query[at + 1 : at + 1 + length].decode())
            at += 1 + length
        (kind,) = struct.unpack_from("!H", query, at + 1)
        addresses = self._records().get(".".join(labels).lower())
        answers = (addresses or []) if kind == TYPE_A else []
        header = query[:2] + struct.pack("!5H", 0x8580 | (0 if addresses else NXDOMAIN), 1, len(answers), 0, 0)
        # 0xC00C points to the name in the question.
        records = (struct.pack("!3HIH", 0xC00C, TYPE_A, 1, 5, 4) + socket.inet_aton(address) for address in answers)
        return header + query[HEADER_BYTES : at + 5] + b"".join(records)
