"""Clusters that differ from the default: one node, an umbrella chart, assigned user IDs, and IPv6."""

import json
import shutil

from ..control_plane import ZONES
from ..lab import Lab, get, kubectl, servers
from ..support import mentions, run, same, until
from ..tools import BIN, CHART, REPOSITORY
from . import frontends, tokens
from .upgrade import OVERRIDE, check_image, history, install

#: From a range that OpenShift could give a namespace.
ASSIGNED_ID = 1000680000


def one_node(lab: Lab) -> None:
    kubectl("delete", "node", *list(ZONES)[1:])
    lab.values["replicas"] = "1"
    install(lab)
    lab.await_voters(1)
    lab.check_lock()

    lab.step("an upgrade and a rollback restart the server, which keeps its locks")
    lab.in_pod("lock", "kept", "--ttl=1h")
    lab.upgrade("--set=image.tag=second")
    check_image(lab, "second")
    run(*lab.rollback_command(1))
    lab.await_rollout()
    check_image(lab, "first")
    same(tokens.owner(lab, "kept"), "cli-client", "the holder")

    lab.step("a single server does not become part of a larger cluster, even after uninstalling")
    mentions(lab.refused_upgrade("--set=replicas=3"), "belongs to a single server")
    run(lab.programs.helm, "uninstall", "raftlock")
    until("the pod is gone", lambda: not lab.server_pods())
    mentions(lab.refused_upgrade("--set=replicas=3"), "belongs to a single server", "delete pvc -l app=raftlock")
    kubectl("delete", "pvc", "-l", "app=raftlock")

    lab.step("three servers can share the node")
    lab.values["replicas"] = "3"
    lab.upgrade("--set-json=affinity.podAntiAffinity={}")
    lab.await_voters(3)

    lab.step("they do not become a single server, even if the chart cannot read the cluster")
    mentions(lab.refused_upgrade("--set=replicas=1", *OVERRIDE.split()), "belongs to a cluster of several servers")
    rendered = lab.directory / "single.yaml"
    rendered.write_text(run(lab.programs.helm, "template", "raftlock", CHART, "--set=replicas=1"))
    mentions(lab.refused_without_effect(BIN / "kubectl", "apply", "-f", rendered), "updates to statefulset spec")
    same(get("configmap", "raftlock-bootstrap")["data"], {"servers": "3"}, "the size of a new cluster")


def umbrella_chart(lab: Lab) -> None:
    lab.chart = lab.directory / "platform"
    shutil.copytree(CHART, lab.chart / "charts/raftlock")
    dependency = {"name": "raftlock", "version": "*", "condition": "raftlock.enabled"}
    (lab.chart / "Chart.yaml").write_text(
        json.dumps({"apiVersion": "v2", "name": "platform", "version": "1.0.0", "dependencies": [dependency]})
    )
    lab.values = {"global.imageRegistry": REPOSITORY.partition("/")[0], "raftlock.image.tag": "first", "raftlock.enabled": "false"}

    lab.step("install the umbrella chart without the servers")
    run(*lab.upgrade_command())
    same(lab.server_pods(), {}, "the pods")

    lab.step("an upgrade adds them, with a user ID of its choice")
    lab.values |= {
        "raftlock.enabled": "true",
        "raftlock.podSecurityContext.runAsUser": "2000",
        "raftlock.podSecurityContext.fsGroup": "3000",
    }
    install(lab)
    check_image(lab, "first")
    same(data_owners(lab), {2000}, "the owners of the data directories")

    lab.step("from then on, the hook guards the umbrella chart's upgrades, also of pods without a StatefulSet")
    with lab.down("raftlock-0"):
        mentions(lab.refused_upgrade("--set=raftlock.image.tag=second"), "voter raftlock-0 is not ready")
        kubectl("delete", "statefulset", "raftlock", "--cascade=orphan")
        mentions(lab.refused_upgrade("--set=raftlock.image.tag=second"), "voter raftlock-0 is not ready")
        run(*lab.upgrade_command("--set=raftlock.upgradeCheck.enabled=false"))

    lab.step("an upgrade adds a service account, labels and a load balancer, and a rollback removes them")
    before = len(history(lab))
    with lab.stops(servers(3)):
        # Without --wait, because nothing here gives a load balancer an address.
        additions = "--set=raftlock.serviceAccount.create=true,raftlock.commonLabels.team=locks,raftlock.service.type=LoadBalancer"
        run(*lab.upgrade_command(additions))
        lab.await_rollout()
    same({pod["spec"]["serviceAccountName"] for pod in lab.server_pods().values()}, {"raftlock"}, "the service accounts")
    with lab.stops(servers(3)):
        run(*lab.rollback_command(before))
        lab.await_rollout()
    same({pod["spec"]["serviceAccountName"] for pod in lab.server_pods().values()}, {"default"}, "the service accounts")
    lab.check_lock()


def arbitrary_user_id(lab: Lab) -> None:
    lab.kubelet.node.assigned_id = ASSIGNED_ID
    lab.values["openshift"] = "true"
    acl = install_everything(lab)
    same(data_owners(lab), {ASSIGNED_ID}, "the owners of the data directories")

    lab.step("upgrade")
    with lab.stops(servers(3)):
        lab.upgrade(acl, "--set=image.tag=second")
    lab.check_lock()


def ipv6_only(lab: Lab) -> None:
    acl = install_everything(lab)
    for name, pod in lab.kubelet.pods.items():
        same(run(*pod.sandbox.wrap, "ip", "-4", "addr", "show", "eth0"), "", f"the IPv4 addresses of {name}")

    lab.step("upgrade, which replaces the leader")
    with lab.stops(servers(3)):
        lab.upgrade(acl, "--set=image.tag=second")
    lab.check_lock()
    frontends.await_ready(lab)
    frontends.check_gateway(lab, "after")


def install_everything(lab: Lab) -> str:
    """Runs every kind of container that the chart has. Returns Helm's flag for the ACL file."""
    frontends.enable(lab)
    acl = tokens.ACL + frontends.acl(lab)
    tokens.install(lab, acl)
    lab.check_lock()
    tokens.await_accepted(lab, tokens.issue(lab), "payment:1")
    frontends.await_ready(lab)
    frontends.check_gateway(lab, "first")
    frontends.check_dashboard(lab)
    return tokens.set_acl(lab, acl)


def data_owners(lab: Lab) -> set[int]:
    return {directory.stat().st_uid for directory in lab.directory.glob("claims/*/data")}
