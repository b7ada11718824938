"""Stands in for the kubelets of all nodes: starts and stops the scheduled pods, and serves their logs."""

import ssl
import time
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from .api import HOST, Mirror
from .control_plane import KUBELET_PORT, ControlPlane
from .dns import Dns
from .network import Network
from .pod import TICK_SECONDS, Node, Pod
from .support import in_background
from .volumes import Sources


@dataclass(frozen=True)
class Stop:
    """Kubernetes stopped a server's pod."""

    pod: str
    #: The other pods that were ready at that moment.
    ready: frozenset[str]


class Kubelet:
    def __init__(self, control_plane: ControlPlane, network: Network, images: Path) -> None:
        directory = control_plane.directory
        self.scheduled, services = Mirror("pods"), Mirror("services")
        self.node = Node(directory, images, network, Sources(directory), services, self._note_stop)
        self.dns = Dns(services, self.scheduled, network)
        #: The newest pod of each name.
        self.pods: dict[str, Pod] = {}
        self.stops: list[Stop] = []
        self._by_uid: dict[str, Pod] = {}
        in_background(self._sync)
        in_background(lambda: self._serve_logs(control_plane))

    def _note_stop(self, name: str) -> None:
        if name.removeprefix("raftlock-").isdigit():
            self.stops.append(Stop(name, frozenset(other for other, pod in self.pods.items() if pod.is_ready)))

    def _sync(self) -> None:
        while True:
            objects = self.scheduled.objects
            current = {pod["metadata"]["uid"]: pod for pod in objects.values() if "nodeName" in pod["spec"]}
            for uid in current.keys() - self._by_uid.keys():
                pod = self._by_uid[uid] = Pod(current[uid], self.node)
                self.pods = {**self.pods, pod.name: pod}
            for uid, pod in self._by_uid.items():
                if uid not in current or "deletionTimestamp" in current[uid]["metadata"]:
                    pod.is_deleted = True
            self.node.network.route_services(self.node.services.objects, objects)
            time.sleep(TICK_SECONDS)

    def _serve_logs(self, control_plane: ControlPlane) -> None:
        kubelet = self

        class Logs(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                *_, pod, container = self.path.partition("?")[0].split("/")
                self.send_response(200)
                log = kubelet.pods[pod].log(container).read_bytes()
                self.send_header("content-length", str(len(log)))
                self.end_headers()
                self.wfile.write(log)

            def log_message(self, format: str, *args: object) -> None:
                pass

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(control_plane.certificate, control_plane.key)
        server = ThreadingHTTPServer((HOST, KUBELET_PORT), Logs)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.serve_forever()
