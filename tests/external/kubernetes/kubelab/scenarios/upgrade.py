"""Upgrades and rollbacks, with and without a server down."""

from .. import api
from ..control_plane import ZONES
from ..lab import STATEFUL_SET, Lab, get, kubectl, servers
from ..support import check, mentions, run, same, until
from ..tools import REPOSITORY

OVERRIDE = "--set upgradeCheck.enabled=false"


def install(lab: Lab) -> None:
    lab.step("install")
    lab.issue_certificates()
    lab.upgrade()
    lab.hold_lock()


def check_image(lab: Lab, tag: str) -> None:
    same({pod["spec"]["containers"][0]["image"] for pod in lab.server_pods().values()}, {f"{REPOSITORY}:{tag}"}, "the pods' images")


def zones(lab: Lab) -> list[str]:
    return sorted(ZONES[pod["spec"]["nodeName"]] for pod in lab.server_pods().values())


def with_each_server_down(lab: Lab) -> None:
    install(lab)
    same(zones(lab), ["a", "b", "c"], "the servers' zones")
    cluster_id = lab.cluster_id()

    lab.values["image.tag"] = "second"
    for name in servers(3):
        lab.step(f"an upgrade is refused while {name} is down")
        with lab.down(name):
            mentions(lab.refused_upgrade(), f"voter {name} is not ready", OVERRIDE)
            mentions(kubectl("logs", "job/raftlock-upgrade-check"), f"voter {name} is not ready")
            same(sorted(lab.server_pods()), servers(3), "the pods that the Services and the disruption budget select")
            lab.check_lock()

    lab.step("the upgrade succeeds once all servers are back")
    with lab.stops(servers(3)):
        lab.upgrade("--wait")
    check_image(lab, "second")
    same(lab.cluster_id(), cluster_id, "the cluster ID")
    until("the budget allows one disruption", lambda: get("pdb", "raftlock")["status"]["disruptionsAllowed"] == 1)
    lab.check_lock()


def rollback_and_override(lab: Lab) -> None:
    install(lab)
    rollback = [lab.programs.helm, "rollback", "raftlock"]

    lab.step("an image that cannot run stops no server")
    lab.refused_upgrade("--set=image.tag=broken")

    lab.step("the override applies a change while a server is down")
    with lab.no_restart(), lab.down("raftlock-0"):
        mentions(run(*lab.upgrade_command(*OVERRIDE.split(), "--set=monitoring.dashboard.enabled=true")), "WARNING")
        get("configmap", "raftlock-dashboard")
    overridden = "3"

    lab.step("a rollback is refused while a server is down, even to a revision with the override")
    with lab.stops(servers(3)):
        lab.upgrade("--set=image.tag=second")
    with lab.down("raftlock-1"):
        mentions(lab.refused_without_effect(*rollback, overridden), "voter raftlock-1 is not ready", "--no-hooks")
    with lab.stops(servers(3)):
        run(*rollback, overridden)
        lab.await_rollout()
    check_image(lab, "first")
    lab.check_lock()

    lab.step("a rollout that stalls on its first pod is rolled back without stopping another")
    with lab.stops(["raftlock-2", "raftlock-2"]):
        run(*lab.upgrade_command("--set=extraArgs={--no-such-flag}"))
        until("the new raftlock-2 fails", lambda: has_logged(lab, "raftlock-2", "--no-such-flag"))
        check(api.call(STATEFUL_SET)["status"]["updatedReplicas"] == 1, "the rollout should have stalled")
        run(*rollback, overridden, "--no-hooks")
        lab.await_rollout()
    lab.check_lock()


def has_logged(lab: Lab, pod: str, text: str, container: str = "raftlock") -> bool:
    log = lab.kubelet.pods[pod].log(container)
    return log.exists() and text in log.read_text()
