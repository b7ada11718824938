"""The life of one pod: volumes, init containers, restarts, status and termination."""

import copy
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from . import api
from .api import IN_NAMESPACE, Mirror
from .container import Container, Image, Surroundings, expand
from .network import Network
from .support import Json, in_background, same
from .volumes import Missing, Sources, Volumes

TICK_SECONDS = 0.1

#: A real kubelet backs off for longer, which would only slow the scenarios down.
RESTART_SECONDS = 2

#: Debug builds share the machine with several control planes. With the default timing, a stall would cause an election.
CALM = {"RAFTLOCK_HEARTBEAT": "300ms", "RAFTLOCK_ELECTION_MIN": "1500ms", "RAFTLOCK_ELECTION_MAX": "2500ms"}


@dataclass
class Node:
    """What all pods share."""

    directory: Path
    images: Path
    network: Network
    sources: Sources
    services: Mirror
    #: Called with a pod's name just before its containers get SIGTERM.
    on_stop: Callable[[str], None]
    #: Pods whose containers are killed and do not start.
    down: set[str] = field(default_factory=set)
    #: Pods on a lost node, whose status no kubelet updates.
    unreachable: set[str] = field(default_factory=set)
    #: Pods whose containers ignored SIGTERM for the whole grace period.
    killed: list[str] = field(default_factory=list)
    #: The user and group ID that every pod gets, as on OpenShift.
    assigned_id: int | None = None
    #: The environment variables that override Raft's default timing.
    timing: dict[str, str] = field(default_factory=CALM.copy)


def with_assigned_id(pod: Json, number: int) -> Json:
    """Like OpenShift's `restricted-v2`: rejects a pod that chooses its own IDs, and otherwise assigns them."""
    pod = copy.deepcopy(pod)
    spec = pod["spec"]
    for part in [spec, *spec.get("initContainers", []), *spec["containers"]]:
        same({"runAsUser", "runAsGroup", "fsGroup"} & part["securityContext"].keys(), set(), f"the IDs that {pod['metadata']['name']} sets")
    spec["securityContext"] |= {"runAsUser": number, "fsGroup": number}
    return pod


class Pod:
    def __init__(self, pod: Json, node: Node) -> None:
        pod = with_assigned_id(pod, node.assigned_id) if node.assigned_id else pod
        self._pod, self._node = pod, node
        self.name: str = pod["metadata"]["name"]
        self._uid = pod["metadata"]["uid"]
        self._directory = node.directory / "pods" / f"{self.name}-{self._uid[:8]}"
        self._directory.mkdir(parents=True)
        self._volumes = Volumes(pod, self._directory / "volumes", node.sources)
        self.sandbox = node.network.add_sandbox()
        (self._directory / "hosts").write_text(f"127.0.0.1 localhost\n{self.sandbox.ip} {self.name}\n")
        self._reported: Json = {}
        self._restart_at: dict[str, float] = {}
        self.containers: dict[str, Container] = {}
        self.is_deleted = False
        in_background(self._live)

    @property
    def is_ready(self) -> bool:
        containers = [self.containers.get(spec["name"]) for spec in self._pod["spec"]["containers"]]
        return not self.is_deleted and all(container and container.is_ready for container in containers)

    def log(self, container: str) -> Path:
        return self._directory / f"{container}.log"

    def _live(self) -> None:
        while not self.is_deleted:
            try:
                self._volumes.sync()
                self._tend_containers()
            except Missing:
                pass  # A kubelet retries too.
            self._report()
            time.sleep(TICK_SECONDS)
        self._terminate()
        self._report()
        self._node.network.remove_host(self.sandbox)
        api.call(f"{IN_NAMESPACE}/pods/{self.name}", "DELETE", {"gracePeriodSeconds": 0, "preconditions": {"uid": self._uid}})

    def _tend_containers(self) -> None:
        if self.name in self._node.unreachable:
            return
        if self.name in self._node.down:
            self._signal(signal.SIGKILL)
            return
        for spec in self._pod["spec"].get("initContainers", []):
            if not self._has_succeeded(spec):
                self._keep_running(spec)
                return
        for spec in self._pod["spec"]["containers"]:
            self._keep_running(spec)

    def _has_succeeded(self, spec: Json) -> bool:
        return spec["name"] in self.containers and self.containers[spec["name"]].exit_code == 0

    def _keep_running(self, spec: Json) -> None:
        name, now = spec["name"], time.monotonic()
        container = self.containers.get(name)
        if container and container.exit_code is None:
            self._restart_at[name] = now + RESTART_SECONDS
            if not container.probe():
                container.signal(signal.SIGKILL)
        elif not container or (self._pod["spec"]["restartPolicy"] == "Always" and now >= self._restart_at[name]):
            etc = [self._node.network.resolv_conf, self._directory / "hosts"]
            around = Surroundings(self._pod, self.sandbox, self._volumes.paths, etc)
            self.containers[name] = Container(spec, Image.pull(self._node.images, spec["image"]), around, self._env(spec), self.log(name))
            self._restart_at[name] = now + RESTART_SECONDS

    def _env(self, spec: Json) -> dict[str, str]:
        env = dict(self._node.timing)
        # Service links. The Service `raftlock` sets RAFTLOCK_PORT, which the binary also reads.
        for name, service in self._node.services.objects.items():
            if (address := service["spec"]["clusterIP"]) != "None":
                env[f"{name.upper().replace('-', '_')}_PORT"] = f"tcp://{address}:{service['spec']['ports'][0]['port']}"
        for variable in spec.get("env", []):
            source = variable.get("valueFrom", {})
            if key := source.get("configMapKeyRef"):
                env[variable["name"]] = self._node.sources.get("configmaps", key["name"])["data"][key["key"]]
            elif source:
                env[variable["name"]] = self._pod["metadata"][source["fieldRef"]["fieldPath"].removeprefix("metadata.")]
            else:
                env[variable["name"]] = expand(variable["value"], env)
        return env

    def _signal(self, number: int) -> None:
        for container in self.containers.values():
            container.signal(number)

    def _terminate(self) -> None:
        self._node.on_stop(self.name)
        deadline = time.monotonic() + self._pod["spec"]["terminationGracePeriodSeconds"]
        self._signal(signal.SIGTERM)
        while any(container.exit_code is None for container in self.containers.values()):
            if time.monotonic() > deadline:
                self._node.killed.append(self.name)
                self._signal(signal.SIGKILL)
            time.sleep(TICK_SECONDS)

    def _phase(self) -> str:
        containers = [self.containers.get(spec["name"]) for spec in self._pod["spec"]["containers"]]
        codes = [container.exit_code for container in containers if container]
        if len(codes) < len(containers):
            return "Pending"
        if self._pod["spec"]["restartPolicy"] == "Always" or None in codes:
            return "Running"
        return "Failed" if any(codes) else "Succeeded"

    def _report(self) -> None:
        state = {"phase": self._phase(), "ready": self.is_ready}
        if state == self._reported:
            return
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        status = {
            "phase": state["phase"],
            "podIP": self.sandbox.ip,
            "podIPs": [{"ip": self.sandbox.ip}],
            "conditions": [{"type": "Ready", "status": str(state["ready"]), "lastTransitionTime": now}],
        }
        api.call(f"{IN_NAMESPACE}/pods/{self.name}/status", "PATCH", {"metadata": {"uid": self._uid}, "status": status})
        self._reported = state
