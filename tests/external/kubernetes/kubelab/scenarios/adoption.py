"""The chart takes over an installation of the plain manifests, and refuses to run beside one."""

import re
from pathlib import Path

from netlab.programs import PREVIOUS
from raftlock_harness import ROOT

from .. import api
from ..lab import STATEFUL_SET, Lab, kubectl, servers
from ..support import mentions, refused, run, same, until
from .tokens import INVALID_ACL, INVALID_ACL_ERROR, set_acl
from .upgrade import OVERRIDE, check_image


def of_previous_manifests(lab: Lab) -> None:
    """With today's servers. The `rollouts` scenario upgrades those of the previous release."""
    cluster_id = install_plain(lab, manifests(lab, PREVIOUS, tag="old"))

    lab.step("adoption is refused without --take-ownership, with an invalid ACL file, and while a server is down")
    mentions(lab.refused_upgrade(), "invalid ownership metadata")
    # With this flag, Helm uninstalls the failed release. That must not delete the running cluster.
    undo = lab.atomic
    mentions(lab.refused_upgrade(*adoption_flags(lab), undo, set_acl(lab, INVALID_ACL)), INVALID_ACL_ERROR)
    with lab.down("raftlock-0"):
        mentions(lab.refused_upgrade(*adoption_flags(lab), undo), "voter raftlock-0 is not ready")
        kubectl("get", "service/raftlock", "service/raftlock-peers", "pdb/raftlock", "networkpolicy/raftlock")
        mentions(lab.refused_upgrade(*adoption_flags(lab)), "voter raftlock-0 is not ready")
        lab.check_lock()

    lab.step("adopt")
    with lab.stops(servers(3)):
        lab.upgrade(*adoption_flags(lab))
    check_image(lab, "first")
    same(lab.cluster_id(), cluster_id, "the cluster ID")
    lab.check_lock()

    lab.step("later upgrades need no flags")
    with lab.no_restart():
        lab.upgrade()
    same(api.call(STATEFUL_SET)["metadata"]["annotations"].get("helm.sh/resource-policy"), None, "the resource policy")


def guards(lab: Lab) -> None:
    lab.step("the chart refuses to run beside a renamed installation, or beside its claims")
    renamed = manifests(lab, None, tag="first", prefix="old-")
    kubectl("apply", "-k", renamed)
    mentions(lab.refused_upgrade(*adoption_flags(lab)), "StatefulSet old-raftlock", "second cluster")
    kubectl("wait", "--for=create", "--timeout=3m", *(f"pvc/data-old-{name}" for name in servers(3)))
    kubectl("delete", "-k", renamed, "--cascade=foreground")
    mentions(lab.refused_upgrade(*adoption_flags(lab)), "data-old-raftlock-0", "second cluster")
    kubectl("delete", "pvc", "--all")

    lab.step("the hook refuses to correct an installation that never started, but uninstalling works")
    lab.issue_certificates()
    run(*lab.upgrade_command("--set=image.tag=broken"))
    mentions(refused(*lab.upgrade_command()), OVERRIDE)
    run(lab.programs.helm, "uninstall", "raftlock")
    until("the pods are gone", lambda: not lab.server_pods())

    cluster_id = install_plain(lab, manifests(lab, None, tag="first"))
    lab.in_pod("health", "--before-restart", *(f"--endpoints={name}.raftlock-peers.{api.NAMESPACE}.svc:50051" for name in servers(3)))
    lab.step("values that cannot change are refused")
    mentions(lab.refused_upgrade(*adoption_flags(lab), "--set=storage.size=20Gi"), "storage.size=10Gi")
    mentions(lab.refused_upgrade(*adoption_flags(lab), "--set=clusterName=prod"), "clusterName=raftlock")

    lab.step("the hook does not wait for a Secret that is missing")
    mentions(lab.refused_upgrade(*adoption_flags(lab), "--set=tls.secretName=new", "--timeout=20s"), "Secret new", OVERRIDE)

    lab.step("adopting today's manifests restarts no server")
    with lab.no_restart():
        lab.upgrade(*adoption_flags(lab))
        lab.upgrade()
    mentions(lab.refused_without_effect(lab.programs.helm, "install", "second", ROOT / "deploy/helm"), "invalid ownership metadata")
    lab.check_lock()

    lab.step("uninstalling keeps the claims, so a new installation is the same cluster")
    run(lab.programs.helm, "uninstall", "raftlock")
    until("the pods are gone", lambda: not lab.server_pods())
    lab.upgrade()
    same(lab.cluster_id(), cluster_id, "the cluster ID")


def adoption_flags(lab: Lab) -> list[str]:
    return ["--take-ownership", *lab.force_conflicts]


def manifests(lab: Lab, commit: str | None, tag: str, prefix: str = "") -> Path:
    """A copy of deploy/kubernetes at a commit, or as it is now, with the image set."""
    directory = lab.directory / f"{prefix}manifests"
    directory.mkdir()
    for name in ("network.yaml", "servers.yaml", "kustomization.yaml"):
        path = f"deploy/kubernetes/{name}"
        text = run("git", "-C", ROOT, "show", f"{commit}:{path}") if commit else (ROOT / path).read_text()
        if name == "kustomization.yaml":
            text = re.sub(r"newTag: .*", f"newTag: '{tag}'", text) + (f"namePrefix: {prefix}\n" if prefix else "")
        (directory / name).write_text(text)
    return directory


def install_plain(lab: Lab, plain: Path) -> str:
    """Returns the cluster ID."""
    lab.step("install the plain manifests")
    lab.issue_certificates()
    kubectl("apply", "-k", plain)
    lab.await_rollout()
    lab.hold_lock()
    return lab.cluster_id()
