"""One container: a process with its own root, user, mounts and PID namespace, and its probes."""

import contextlib
import os
import re
import shlex
import socket
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

from raftlock_harness import ROOT
from raftlock_harness.namespaces import Host

from .api import OPENER
from .support import Json, check, spawn
from .tools import REPOSITORY

#: Stands in for a container's cgroup: Linux shares the CPUs by session first, and then by priority. Helm and the control plane must not
#: stall the servers, and the servers must not stall a hook or a command in their pod.
CPU_REQUEST = ("setsid", "--wait", "nice", "-n", "-10")


@dataclass(frozen=True)
class Image:
    root: Path
    env: dict[str, str]
    entrypoint: list[str]
    user: str

    @staticmethod
    def pull(images: Path, reference: str) -> "Image":
        repository, _, tag = reference.rpartition(":")
        if repository == "curlimages/curl":
            return Image(images / "curl", {"PATH": "/usr/local/bin"}, ["curl"], "curl_user")
        check(repository == REPOSITORY, f"there is no image {reference}")
        final_stage = (ROOT / "Dockerfile").read_text().rpartition("\nFROM ")[2].replace("\\\n", " ")
        env = dict(pair.split("=", 1) for line in re.findall(r"(?m)^ENV (.*)", final_stage) for pair in line.split())
        root = images / (tag if tag in ("previous", "broken") else "raftlock")
        return Image(root, env, ["raftlock"], re.findall(r"(?m)^USER (.*)", final_stage)[0])


@dataclass(frozen=True)
class Surroundings:
    """What a container gets from its pod."""

    pod: Json
    sandbox: Host
    volumes: dict[str, Path]
    #: The files that are mounted in /etc.
    etc: list[Path]


class Container:
    def __init__(self, spec: Json, image: Image, around: Surroundings, env: dict[str, str], log: Path) -> None:
        self.spec, self._image, self._around = spec, image, around
        self._env = {**image.env, **env}
        self._user = self._choose_user()
        self._group = str(around.pod["spec"].get("securityContext", {}).get("fsGroup", self._user.split(":")[1]))
        self._started = "startupProbe" not in spec
        self._passes_readiness = "readinessProbe" not in spec
        self._due: dict[str, float] = {}
        self._failures: dict[str, int] = {}
        command = [expand(word, env) for word in [*spec.get("command", image.entrypoint), *spec.get("args", [])]]
        isolate = [*CPU_REQUEST, "nsenter", f"--net={around.sandbox.path}", "unshare", "--mount", "--uts", "--pid", "--fork"]
        self._process = spawn(log, *isolate, "sh", "-ec", "\n".join(map(shlex.join, [*self._setup(), ["exec", *self._enter(), *command]])))

    @property
    def exit_code(self) -> int | None:
        return self._process.poll()

    @property
    def is_ready(self) -> bool:
        return self.exit_code is None and self._started and self._passes_readiness

    def signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            for pid in self._pids():
                os.kill(pid, number)

    def exec_prefix(self) -> list[str]:
        """The prefix that runs a command as `kubectl exec` would."""
        pids = self._pids()
        check(pids, f"container {self.spec['name']} is not running")
        return [*CPU_REQUEST, "nsenter", f"--net={self._around.sandbox.path}", f"--mount=/proc/{pids[0]}/ns/mnt", *self._enter()]

    def probe(self) -> bool:
        """Runs the probes that are due. Returns false if the container must be killed."""
        if not self._started:
            self._started = self._probe("startupProbe") is True
            return not self._has_failed("startupProbe")
        if self._probe("readinessProbe"):
            self._passes_readiness = True
        elif self._has_failed("readinessProbe"):
            self._passes_readiness = False
        self._probe("livenessProbe")
        return not self._has_failed("livenessProbe")

    def _probe(self, kind: str) -> bool | None:
        probe = self.spec.get(kind)
        if not probe or time.monotonic() < self._due.get(kind, 0):
            return None
        self._due[kind] = time.monotonic() + probe["periodSeconds"]
        action, address = probe.get("httpGet") or probe["tcpSocket"], self._around.sandbox.ip
        port = next(port["containerPort"] for port in self.spec["ports"] if port["name"] == action["port"])
        try:
            if "httpGet" in probe:
                host = f"[{address}]" if ":" in address else address
                OPENER.open(f"{action['scheme']}://{host}:{port}{action['path']}", timeout=probe["timeoutSeconds"]).close()
            else:
                socket.create_connection((address, port), probe["timeoutSeconds"]).close()
            self._failures[kind] = 0
        except OSError:
            self._failures[kind] = self._failures.get(kind, 0) + 1
        return self._failures[kind] == 0

    def _has_failed(self, kind: str) -> bool:
        return kind in self.spec and self._failures.get(kind, 0) >= self.spec[kind]["failureThreshold"]

    def _pids(self) -> list[int]:
        """The container's first process, which is the child of `unshare`."""
        if self.exit_code is not None:
            return []
        return [int(pid) for pid in subprocess.run(["pgrep", "-P", str(self._process.pid)], capture_output=True).stdout.split()]

    def _choose_user(self) -> str:
        context = {**self._around.pod["spec"].get("securityContext", {}), **self.spec.get("securityContext", {})}
        user = f"{context['runAsUser']}:{context.get('runAsGroup', 0)}" if "runAsUser" in context else self._image.user
        check(re.fullmatch(r"[1-9]\d*:\d+", user), f"container {self.spec['name']} needs a numeric non-root user, got {user}")
        return user

    def _setup(self) -> list[list[str]]:
        root, around = self._image.root, self._around
        mounts = [(mount, root / mount["mountPath"].lstrip("/")) for mount in self.spec.get("volumeMounts", [])]
        for _, target in mounts:
            target.mkdir(parents=True, exist_ok=True)
        return [
            ["hostname", around.pod["metadata"]["name"]],
            ["mount", "--bind", "-o", "ro", str(root), str(root)],
            ["mount", "-t", "proc", "proc", f"{root}/proc"],
            ["mount", "--bind", "/dev", f"{root}/dev"],
            *(["mount", "--bind", str(file), f"{root}/etc/{file.name}"] for file in around.etc),
            *(["mount", "--bind", "-o", "ro" if m.get("readOnly") else "rw", str(around.volumes[m["name"]]), str(to)] for m, to in mounts),
        ]

    def _enter(self) -> list[str]:
        variables = [f"{name}={value}" for name, value in self._env.items()]
        return ["env", "-i", *variables, "/usr/sbin/chroot", f"--userspec={self._user}", f"--groups={self._group}", str(self._image.root)]


def expand(text: str, env: dict[str, str]) -> str:
    """Kubernetes replaces `$(NAME)` if the variable exists, and `$$` with `$`."""
    return re.sub(r"\$\$|\$\(([^)]*)\)", lambda found: "$" if found[1] is None else env.get(found[1], found[0]), text)
