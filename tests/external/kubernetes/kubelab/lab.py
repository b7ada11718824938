"""What a scenario works with: an operator's commands, and checks of the lock and the quorum."""

import json
import os
import re
import shlex
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from . import api
from .api import IN_NAMESPACE, NAMESPACE
from .control_plane import ControlPlane
from .driver import SERVICE, Driver
from .kubelet import Kubelet
from .network import DOMAIN, Network
from .support import Json, check, mentions, refused, run, same, until
from .tools import BIN, HELMS, MANUAL, REPOSITORY, Programs

STATEFUL_SET = f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/raftlock"


def servers(count: int) -> list[str]:
    return [f"raftlock-{number}" for number in range(count)]


def kubectl(*arguments: str | Path, stdin: str = "") -> str:
    return run(BIN / "kubectl", *arguments, stdin=stdin)


def apply(*objects: Json) -> None:
    kubectl("apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def get(kind: str, name: str) -> Json:
    return dict(json.loads(kubectl("get", kind, name, "-o", "json")))


def define_kinds(group: str, *kinds: str) -> None:
    """Lets the API server store an operator's objects, without the operator's schema."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    for kind in kinds:
        plural = f"{kind.lower()}s"
        versions = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
        spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": versions}
        metadata = {"name": f"{plural}.{group}"}
        apply({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": metadata, "spec": spec})
        until(f"the API server serves {plural}", lambda: api.call(f"/apis/{group}/v1/{plural}"))  # noqa: B023


class Lab:
    def __init__(self, programs: Programs, directory: Path, is_ipv6: bool) -> None:
        self.programs, self.directory = programs, directory
        self.certs = directory / "certs"
        self._began = time.monotonic()
        network = Network(directory, is_ipv6)
        self.control_plane = ControlPlane(directory)
        self.control_plane.start(is_ipv6)
        self.kubelet = Kubelet(self.control_plane, network, Path(programs.images))
        self.chart = Path(os.environ["RAFTLOCK_CHART"])
        #: The chart's values, in the syntax of `--set`.
        self.values = {"image.repository": REPOSITORY, "image.tag": "first"}
        self._holder: Driver | None = None
        self._token = ""

    def step(self, text: str) -> None:
        print(f"{time.monotonic() - self._began:5.0f} s  {text}", flush=True)

    def issue_certificates(self) -> None:
        """Creates or renews the Secret as the documentation does."""
        names = f"raftlock.{NAMESPACE},raftlock.{NAMESPACE}.svc,raftlock.{NAMESPACE}.{DOMAIN},*.raftlock-peers.{NAMESPACE}.svc"
        run(self.programs.raftlock, "cert", self.certs, "--node", "raftlock", "--also", names, "--client", "app")
        self.store_secret("raftlock-tls", self.certs / "raftlock")

    def store_secret(self, name: str, directory: Path) -> None:
        """Creates or replaces a Secret. The manual has a different command for each."""
        create = ["create", "secret", "generic", name, f"--from-file={directory}"]
        if api.call(f"{IN_NAMESPACE}/secrets/{name}"):
            kubectl("apply", "-f", "-", stdin=kubectl(*create, "--dry-run=client", "-o", "yaml"))
        else:
            kubectl(*create)

    @property
    def force_conflicts(self) -> list[str]:
        """Helm 4 applies on the server side, where it needs this flag for fields that kubectl has set."""
        return ["--force-conflicts"] if self.programs.helm == str(HELMS["4"]) else []

    @property
    def atomic(self) -> str:
        """Helm 4 renamed this flag."""
        return "--rollback-on-failure" if self.programs.helm == str(HELMS["4"]) else "--atomic"

    def upgrade_command(self, *flags: str) -> list[str | Path]:
        values = [f"--set={key}={value}" for key, value in self.values.items()]
        return [self.programs.helm, "upgrade", "--install", "raftlock", self.chart, *values, *flags]

    def upgrade(self, *flags: str) -> str:
        """Installs or upgrades the release with `--wait`, as the manual does, and checks the rollout. Returns Helm's output."""
        output = run(*self.upgrade_command("--wait", *flags))
        self.await_rollout()
        return output

    def refused_upgrade(self, *flags: str) -> str:
        return self.refused_without_effect(*self.upgrade_command(*flags))

    def documented(self, start: str) -> list[str]:
        """The manual's `helm` or `kubectl` command that begins with `start`."""
        (line,) = re.findall(rf"(?m)(?:^ *|`)({re.escape(start)}[^`\n]*)", MANUAL)
        program, *arguments = shlex.split(line, comments=True)
        return [self.programs.helm if program == "helm" else str(BIN / program), *arguments]

    def rollback_command(self, revision: int, *flags: str) -> list[str]:
        return [*(word.replace("REVISION", str(revision)) for word in self.documented("helm -n locks rollback")), *flags]

    def refused_rollback(self, revision: int) -> str:
        output = self.refused_without_effect(*self.rollback_command(revision))
        self.delete_pending_rollback()
        return output

    def delete_pending_rollback(self) -> None:
        mentions(run(*self.documented("kubectl -n locks delete secret")), "deleted")

    def refused_without_effect(self, *command: str | Path) -> str:
        """The controller acts only on a change of the StatefulSet, so no pod stops later either."""
        before = api.call(STATEFUL_SET).get("spec")
        with self.no_restart():
            output = refused(*command)
        same(api.call(STATEFUL_SET).get("spec"), before, "the StatefulSet after a refusal")
        return output

    def await_rollout(self) -> None:
        """Waits until exactly the wanted pods exist, and each is ready and on the newest revision."""

        def is_done() -> bool:
            found = api.call(STATEFUL_SET)
            if found["status"].get("observedGeneration") != found["metadata"]["generation"]:
                return False
            pods, revision = self.server_pods(), found["status"]["updateRevision"]
            return sorted(pods) == servers(found["spec"]["replicas"]) and all(
                api.is_pod_ready(pod) and pod["metadata"]["labels"]["controller-revision-hash"] == revision for pod in pods.values()
            )

        until("every pod is ready on the new revision", is_done)

    def server_pods(self) -> dict[str, Json]:
        return self.pods("raftlock")

    def pods(self, app: str) -> dict[str, Json]:
        return {pod["metadata"]["name"]: pod for pod in api.call(f"{IN_NAMESPACE}/pods?labelSelector=app%3D{app}")["items"]}

    def in_pod(self, *arguments: str, pod: str = "raftlock-0") -> str:
        """Like `kubectl exec POD -- raftlock ARGUMENTS`."""
        return run(*self.kubelet.pods[pod].containers["raftlock"].exec_prefix(), "raftlock", *arguments)

    def members(self) -> list[Json]:
        pod = next(name for name in servers(3) if name not in self.kubelet.node.down)
        return list(json.loads(self.in_pod("members", "--json", pod=pod)))

    def await_voters(self, count: int) -> None:
        expected = [(name, "voter", "alive") for name in servers(count)]
        until(f"the members are {expected}", lambda: [(m["name"], m["role"], m["state"]) for m in self.members()] == expected)

    def cluster_id(self) -> str:
        ids = {json.loads(self.in_pod("status", "--json", pod=pod))[0]["cluster_id"] for pod in self.server_pods()}
        check(len(ids) == 1 and "" not in ids, f"the servers should form one cluster, got the IDs {ids}")
        return str(ids.pop())

    def connect(self, client: str, *wrapper: str, endpoints: str = SERVICE) -> Driver:
        command = [*wrapper, *self.programs.clients[client]]
        env = {"RAFTLOCK_ENDPOINTS": endpoints, "RAFTLOCK_TLS": str(self.certs / "app")}
        return Driver(command, env, self.directory / f"{client}.log")

    def hold_lock(self) -> None:
        """The TTL is shorter than any scenario, so the lock survives only if the client keeps renewing it."""
        self._holder = self.connect("rust")
        self._token = self._holder.ask("held lock held ttl=20000", "held")

    def check_lock(self) -> None:
        """The lock has never been lost, and the cluster grants other locks."""
        assert self._holder
        self._holder.ask("other lock other", "held")
        self._holder.ask("other release", "released")
        self._holder.ask(f"query holds held {self._token}", "holds true")
        self._holder.ask("held check", "valid")

    @contextmanager
    def down(self, name: str) -> Iterator[None]:
        """Kills a server and keeps it from restarting."""
        self.kubelet.node.down.add(name)
        until(f"{name} is not ready", lambda: not api.is_pod_ready(self.server_pods()[name]))
        yield
        self.kubelet.node.down.remove(name)
        self.await_rollout()
        until(f"{name} is alive", lambda: all(member["state"] == "alive" for member in self.members()))

    @contextmanager
    def unreachable(self, name: str) -> Iterator[None]:
        """Drops all packets of a pod, as if its node were lost. No kubelet probes the pod, so the Service still routes to it."""
        nft = [*self.kubelet.pods[name].sandbox.wrap, "nft", "-f", "-"]
        chains = (f"chain {hook} {{ type filter hook {hook} priority 0; policy drop; }}\n" for hook in ("input", "output"))
        self.kubelet.node.unreachable.add(name)
        run(*nft, stdin=f"table inet lost {{\n{''.join(chains)}}}\n")
        yield
        run(*nft, stdin="delete table inet lost\n")
        self.kubelet.node.unreachable.remove(name)

    @contextmanager
    def stops(self, expected: list[str], voters: int = 3) -> Iterator[None]:
        """Kubernetes stops exactly these pods, gracefully, and each only while a quorum of the other voters is ready."""
        before = len(self.kubelet.stops)
        yield
        stops = self.kubelet.stops[before:]
        same(sorted(stop.pod for stop in stops), sorted(expected), "stopped pods")
        same(self.kubelet.node.killed, [], "pods that outlasted their grace period")
        for stop in stops:
            check(2 * len(stop.ready & set(servers(voters))) > voters, f"{stop.pod} stopped while only {set(stop.ready)} were ready")

    @contextmanager
    def no_restart(self) -> Iterator[None]:
        with self.stops([]):
            yield
