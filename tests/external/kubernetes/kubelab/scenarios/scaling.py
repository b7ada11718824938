"""Scaling by the procedure in docs/operations/kubernetes.md, and the mistakes that the chart refuses."""

from ..lab import Lab, kubectl, servers
from ..support import mentions, same, until
from .upgrade import install, zones


def up_down_and_up(lab: Lab) -> None:
    install(lab)
    cluster_id = lab.cluster_id()
    scale_up(lab)

    lab.step("scaling down is refused while raftlock-4, the leader, is a voter")
    lab.in_pod("transfer-leader", "raftlock-4")
    mentions(lab.refused_upgrade("--set=replicas=3"), "raftlock members remove raftlock-3", "raftlock members remove raftlock-4")
    lab.in_pod("transfer-leader", "raftlock-4")
    scale_down(lab)

    lab.step("scaling up is refused while the claims of removed members remain")
    mentions(lab.refused_upgrade("--set=replicas=5"), "delete pvc data-raftlock-3 data-raftlock-4")
    kubectl("delete", "pvc", "data-raftlock-3", "data-raftlock-4")
    any_server_can_fail(lab, 3)

    scale_up(lab)
    any_server_can_fail(lab, 5)
    same(lab.cluster_id(), cluster_id, "the cluster ID")


def new_cluster_of_five(lab: Lab) -> None:
    lab.values |= {"replicas": "5", "zones.required": "true"}
    install(lab)
    lab.await_voters(5)
    same(sorted(map(zones(lab).count, "abc")), [1, 2, 2], "servers per zone")

    lab.step("upgrade")
    lab.values["image.tag"] = "second"
    with lab.down("raftlock-3"):
        mentions(lab.refused_upgrade(), "voter raftlock-3 is not ready")
    with lab.stops(servers(5), voters=5):
        lab.upgrade("--timeout=10m")
    lab.check_lock()

    lab.step("`members voters 3` alone does not allow scaling down, because the leader keeps its vote")
    lab.in_pod("transfer-leader", "raftlock-4")
    lab.in_pod("members", "voters", "3")
    voters = ["raftlock-0", "raftlock-1", "raftlock-4"]
    until(f"the voters are {voters}", lambda: [member["name"] for member in lab.members() if member["role"] == "voter"] == voters)
    mentions(lab.refused_upgrade("--set=replicas=3"), "raftlock members remove raftlock-4")
    scale_down(lab)


def scale_up(lab: Lab) -> None:
    lab.step("scale up")
    lab.values["replicas"] = "5"
    with lab.no_restart():
        mentions(lab.upgrade(), "raftlock members voters 5")
        lab.in_pod("members", "voters", "5")
        lab.await_voters(5)
    lab.check_lock()


def scale_down(lab: Lab) -> None:
    lab.step("scale down")
    lab.in_pod("members", "remove", "raftlock-4")
    lab.in_pod("members", "remove", "raftlock-3")
    lab.in_pod("members", "voters", "3")
    lab.values["replicas"] = "3"
    with lab.stops(["raftlock-3", "raftlock-4"]):
        mentions(lab.upgrade(), "delete pvc data-raftlock-3 data-raftlock-4")
    lab.await_voters(3)
    lab.check_lock()


def any_server_can_fail(lab: Lab, count: int) -> None:
    lab.step(f"each of the {count} servers fails in turn")
    lab.await_voters(count)
    same(sorted(lab.server_pods()), servers(count), "the pods")
    for name in servers(count):
        with lab.down(name):
            lab.check_lock()
