"""Starts etcd, the API server, the controller manager and the scheduler, and registers the nodes."""

import json
import os
from pathlib import Path

from . import api
from .api import HOST, NAMESPACE, TOKEN
from .network import SERVICES, SERVICES_IPV6
from .support import run, spawn, until
from .tools import BIN

ISSUER = "https://kubernetes.default.svc.cluster.local"
KUBELET_PORT = 10250

#: The zone of each node. Most nodes are in one zone, so that the scheduler does not spread the servers by chance.
ZONES = {f"node-{number}": zone for number, zone in enumerate("aaaaaabbcc")}

CONTROLLERS = "statefulset,deployment,replicaset,job,disruption,garbagecollector,serviceaccount,root-ca-cert-publisher,pvc-protection"


class ControlPlane:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.signing_key = directory / "service-accounts.key"
        self.certificate, self.key = directory / "apiserver.crt", directory / "apiserver.key"
        self.kubeconfig = directory / "kubeconfig"

    def start(self, is_ipv6: bool) -> None:
        address, services = ("::", SERVICES_IPV6) if is_ipv6 else (HOST, SERVICES)
        self._write_credentials()
        self._spawn("etcd", "--data-dir", self.directory / "etcd", "--unsafe-no-fsync")
        self._spawn(
            "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", f"--bind-address={address}", f"--advertise-address={HOST}",
            "--secure-port=443", "--cert-dir", self.directory, "--token-auth-file", self.directory / "tokens", "--authorization-mode=RBAC",
            "--service-account-key-file", self.signing_key, "--service-account-signing-key-file", self.signing_key,
            f"--service-account-issuer={ISSUER}", f"--service-cluster-ip-range={services}", "--endpoint-reconciler-type=none",
            "--disable-admission-plugins=TaintNodesByCondition", "--watch-cache=false", "--enable-priority-and-fairness=false",
        )  # fmt: skip
        until("the API server is ready", api.is_ready)
        common = ("--leader-elect=false", "--secure-port=0")
        self._spawn(
            "kube-controller-manager", *common, "--kubeconfig", self.kubeconfig, f"--controllers={CONTROLLERS}",
            "--root-ca-file", self.certificate,
        )  # fmt: skip
        self._spawn("kube-scheduler", *common, "--config", self._write_scheduler_config())
        for name, zone in ZONES.items():
            register_node(name, zone)
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        api.call("/api/v1/namespaces", "POST", {"metadata": {"name": NAMESPACE, "labels": labels}})
        until("the namespace has its service account", lambda: api.call(f"{api.IN_NAMESPACE}/serviceaccounts/default"))

    def _spawn(self, program: str, *arguments: str | Path) -> None:
        spawn(self.directory / f"{program}.log", BIN / program, *arguments)

    def _write_credentials(self) -> None:
        run("openssl", "genrsa", "-out", self.signing_key, "2048")
        (self.directory / "tokens").write_text(f"{TOKEN},admin,1,system:masters\n")
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "lab",
            "users": [{"name": "admin", "user": {"token": TOKEN}}],
            "clusters": [{"name": "lab", "cluster": {"server": f"https://{HOST}", "certificate-authority": str(self.certificate)}}],
            "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "admin", "namespace": NAMESPACE}}],
        }
        self.kubeconfig.touch(0o600)
        self.kubeconfig.write_text(json.dumps(config))
        os.environ["KUBECONFIG"] = str(self.kubeconfig)

    def _write_scheduler_config(self) -> Path:
        # There is no storage provisioner, so claims are never bound.
        disabled = [{"name": name} for name in ("VolumeBinding", "VolumeZone", "NodeVolumeLimits")]
        config = {
            "apiVersion": "kubescheduler.config.k8s.io/v1",
            "kind": "KubeSchedulerConfiguration",
            "clientConnection": {"kubeconfig": str(self.kubeconfig)},
            "profiles": [{"plugins": {"multiPoint": {"disabled": disabled}}}],
        }
        path = self.directory / "scheduler.json"
        path.write_text(json.dumps(config))
        return path


def register_node(name: str, zone: str) -> None:
    status = {
        "capacity": {"cpu": "8", "memory": "32Gi", "pods": "10"},
        "addresses": [{"type": "InternalIP", "address": HOST}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": KUBELET_PORT}},
    }
    labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}
    api.call("/api/v1/nodes", "POST", {"metadata": {"name": name, "labels": labels}, "status": status})
