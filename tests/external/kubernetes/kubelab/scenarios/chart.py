"""Checks that need no cluster: lint, the values schema, the package, and that deploy/kubernetes is what the chart renders."""

import os
import re
import shutil
import tarfile
import tempfile
from pathlib import Path

from raftlock_harness import ROOT

from ..support import check, mentions, refused, run, same
from ..tools import CHART, HELMS

HELM = HELMS["4"]
UPDATE = "UPDATE_MANIFESTS=1 tests/external/run kubernetes -k chart"

EVERYTHING = [
    "replicas=5,clusterName=prod,history=256MiB,acl=[app],storage.className=fast,priorityClassName=critical,zones.required=true",
    "image.pullSecrets={registry},nodeSelector.pool=locks,tolerations[0].operator=Exists,podAnnotations.team=locks",
    "extraArgs={--log-format=json},extraEnv[0].name=RAFTLOCK_LOG,extraEnv[0].value=debug",
    "tls.certManager.enabled=true,tls.certManager.issuerRef.name=ca,tls.certManager.extraDnsNames={locks.example.com}",
    "serviceAccountTokens.enabled=true,oidcIssuers[0].issuer=https://login.example.com,oidcIssuers[0].configMap=a,oidcIssuers[0].key=b",
    "monitoring.podMonitor.enabled=true,monitoring.alerts.enabled=true,monitoring.dashboard.enabled=true",
    "gateway.enabled=true,dashboard.enabled=true,tls.caBundle.configMap=bundle,aclRequired=true,image.pullPolicy=Always",
    "commonLabels.team=locks,podLabels.tier=core,serviceAccount.create=true,service.type=LoadBalancer,service.annotations.a=b",
    "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].matchExpressions[0].key=pool",
    "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].matchExpressions[0].operator=Exists",
    "extraVolumes[0].name=extra,extraVolumes[0].secret.secretName=extra,extraVolumeMounts[0].name=extra,extraVolumeMounts[0].mountPath=/extra",
    *(f"networkPolicy.{port}From[0].podSelector.matchLabels.may={port}" for port in ("clients", "metrics", "gateway")),
]

#: Invalid values, and a word that the error must contain.
INVALID = {
    "replicas=4": "replicas",
    "replica=5": "replica",
    "history=lots": "history",
    "clusterName=a.b": "clusterName",
    "serviceAccountTokens.enabled=true": "require acl",
    "tls.certManager.enabled=true": "issuerRef.name",
    "extraArgs={--bootstrap-expect=1}": "must not contain --bootstrap-expect",
    "extraArgs={--log-format json}": "extraArgs",
    "extraEnv[0].name=RAFTLOCK_DATA_DIR,extraEnv[0].value=/var/lib/raftlock": "must not contain RAFTLOCK_DATA_DIR",
    "extraEnv[0].name=RAFTLOCK_DEFAULT_TTL,extraEnv[0].value=60": "extraEnv",
    "acl=auth.toml": "--set-file",
    "aclRequired=true": "acl is empty",
    "gateway.enabled=true": "requires acl",
    "acl=[app],gateway.enabled=true,gateway.secretName=raftlock-tls": "full control",
    "dashboard.enabled=true,dashboard.secretName=raftlock-tls": "full control",
    "upgradeCheck.resources=null": "upgradeCheck.resources is missing",
    "commonLabels.app=locks": "label app",
    "networkPolicy.enabled=false,networkPolicy.clientsFrom[0].podSelector.matchLabels.a=b": "require networkPolicy.enabled",
}

#: Helm deletes a value that is null, as `tolerations:` is in a values file.
OPTIONAL = [
    *("image.tag", "image.pullSecrets", "acl", "oidcIssuers", "history", "extraArgs", "extraEnv"),
    *("nodeSelector", "tolerations", "priorityClassName", "podAnnotations"),
    *("affinity", "commonLabels", "podLabels", "podSecurityContext", "extraVolumes", "extraVolumeMounts", "service", "serviceAccount"),
    *("gateway", "dashboard", "tls.caBundle"),
]


def check_chart() -> None:
    for helm in HELMS.values():
        run(helm, "lint", "--strict", CHART)
        run(helm, "lint", "--strict", CHART, *(f"--set={values}" for values in EVERYTHING))
        nulls = [f"--set={name}=null" for name in OPTIONAL]
        same(run(helm, "template", CHART, *nulls), run(helm, "template", CHART), "the chart with null values")
    for values, word in INVALID.items():
        mentions(refused(HELM, "template", CHART, "--set", values), word)
    version = re.findall(r'(?m)^version = "(.*)"', (ROOT / "Cargo.toml").read_text())[0]
    mentions((CHART / "Chart.yaml").read_text(), f"\nversion: {version}\n", f'\nappVersion: "{version}"\n')
    check_package()
    check_without_links()
    for name in ("network.yaml", "servers.yaml"):
        check_manifest(name)


def check_package() -> None:
    """The package has the contents of the linked files."""
    with tempfile.TemporaryDirectory() as directory:
        run(HELM, "package", CHART, "--destination", directory)
        with tarfile.open(next(Path(directory).iterdir())) as package:
            for name, source in {"alerts.yml": "prometheus/alerts.yml", "dashboard.json": "grafana/raftlock.json"}.items():
                file = package.extractfile(f"raftlock/files/{name}")
                same(file and file.read(), (ROOT / "deploy" / source).read_bytes(), f"{name} in the package")


def check_without_links() -> None:
    """Flux drops symbolic links. Only the alerts and the dashboard need them, and the error says what to do."""
    with tempfile.TemporaryDirectory() as directory:
        shutil.copytree(CHART, directory, ignore=shutil.ignore_patterns("alerts.yml", "dashboard.json"), dirs_exist_ok=True)
        run(HELM, "template", directory)
        for part in ("alerts", "dashboard"):
            mentions(refused(HELM, "template", directory, f"--set=monitoring.{part}.enabled=true"), "helm package")


def check_manifest(name: str) -> None:
    rendered = run(HELM, "template", "raftlock", CHART, "--show-only", f"templates/{name}")
    text = f"# Generated from deploy/helm by `{UPDATE}`.\n" + re.sub(r"(?m)^# Source: .*\n|^\n", "", rendered)
    path = ROOT / "deploy/kubernetes" / name
    if os.environ.get("UPDATE_MANIFESTS"):
        path.write_text(text)
    check(path.read_text() == text, f"deploy/kubernetes/{name} differs from the chart: change the chart, and run `{UPDATE}`")
