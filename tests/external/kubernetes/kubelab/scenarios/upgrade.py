"""Upgrades and rollbacks, with and without a server down."""

import json
import shlex

from ..control_plane import ZONES
from ..lab import Lab, get, kubectl, servers
from ..support import check, mentions, refused, run, same, until
from ..tools import HELMS, MANUAL, REPOSITORY

OVERRIDE = "--set upgradeCheck.enabled=false"
BLOCKED = "another operation (install/upgrade/rollback) is in progress"


def install(lab: Lab) -> None:
    lab.step("install")
    lab.issue_certificates()
    lab.upgrade()
    lab.hold_lock()


def images(lab: Lab) -> dict[str, str]:
    return {name: pod["spec"]["containers"][0]["image"] for name, pod in lab.server_pods().items()}


def check_image(lab: Lab, tag: str) -> None:
    same(set(images(lab).values()), {f"{REPOSITORY}:{tag}"}, "the pods' images")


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
        lab.upgrade()
    check_image(lab, "second")
    same(lab.cluster_id(), cluster_id, "the cluster ID")
    until("the budget allows one disruption", lambda: get("pdb", "raftlock")["status"]["disruptionsAllowed"] == 1)
    lab.check_lock()


def rollback_and_override(lab: Lab) -> None:
    install(lab)

    lab.step("an image that cannot run stops no server")
    lab.refused_upgrade("--set=image.tag=broken")

    lab.step("the override applies a change while a server is down")
    with lab.no_restart(), lab.down("raftlock-0"):
        mentions(run(*lab.upgrade_command(*OVERRIDE.split(), "--set=monitoring.dashboard.enabled=true")), "WARNING")
        get("configmap", "raftlock-dashboard")
    overridden = 3

    lab.step("a rollback is refused while a server is down, even to a revision with the override")
    with lab.stops(servers(3)):
        lab.upgrade("--set=image.tag=second")
    with lab.down("raftlock-1"):
        mentions(lab.refused_rollback(overridden), "voter raftlock-1 is not ready", "--no-hooks")
    with lab.stops(servers(3)):
        run(*lab.rollback_command(overridden))
        lab.await_rollout()
    check_image(lab, "first")
    lab.check_lock()

    lab.step("--no-hooks overrides the check of a rollback")
    with lab.no_restart(), lab.down("raftlock-1"):
        run(*lab.rollback_command(1, "--no-hooks"))
    lab.check_lock()


def automatic_rollback(lab: Lab) -> None:
    install(lab)

    lab.step("a rollout that fails on its first pod is rolled back without stopping another")
    with lab.stops(["raftlock-2", "raftlock-2"]):
        # The timeout is how Helm notices the failure. It also limits the hooks and the rollback.
        output = refused(*lab.upgrade_command("--set=extraArgs={--no-such-flag}", lab.atomic, "--timeout=60s"))
        mentions(output, "has been rolled back")
        lab.await_rollout()
    check(
        any("--no-such-flag" in log.read_text() for log in lab.directory.glob("pods/raftlock-2-*/*.log")), "raftlock-2 should have failed"
    )
    lab.await_voters(3)
    lab.check_lock()

    lab.step("a rollback that would stop a second server is refused")
    with lab.stops(servers(3)):
        lab.upgrade("--set=image.tag=second")
    for name in ("raftlock-0", "raftlock-1"):
        with lab.down(name):
            mentions(lab.refused_rollback(1), f"voter {name} is not ready")

    lab.step("a rollback waits for raftlock-2 before it stops another server")
    with lab.stops(["raftlock-2", "raftlock-1", "raftlock-0"]), lab.down("raftlock-2"):
        run(*lab.rollback_command(1))
        until("raftlock-2 is replaced", lambda: images(lab).get("raftlock-2") == f"{REPOSITORY}:first")
        lab.check_lock()
    check_image(lab, "first")
    lab.check_lock()


def after_refused_rollbacks(lab: Lab, helm: str) -> None:
    """Helm 3 and Helm 4 differ in what a rollback leaves behind, so this takes the major version."""
    lab.programs.helm = str(HELMS[helm])
    # The DNS cache only delays each pod here. The other scenarios roll back with it.
    lab.kubelet.dns.cache_seconds = 0
    install(lab)
    intended = installed()
    additions = "--set=image.tag=second,extraEnv[0].name=RAFTLOCK_LOG,extraEnv[0].value=info,monitoring.dashboard.enabled=true"
    lab.upgrade(additions)

    lab.step("a refused rollback blocks upgrades, and the hook prints the manual's remedy")
    with lab.no_restart(), lab.down("raftlock-1"):
        output = lab.refused_without_effect(*lab.rollback_command(1))
        mentions(lab.refused_upgrade(), BLOCKED)
        lab.delete_pending_rollback()

    lab.step("the next rollback removes everything that the upgrade added")
    with lab.stops(servers(3)):
        run(*lab.rollback_command(1))
        lab.await_rollout()
    same(installed(), intended, "the objects after the rollback")
    same(history(lab), ["superseded", "superseded", "deployed"], "the revisions")
    remedy = [shlex.join(lab.documented(start)[1:]) for start in ("kubectl -n locks delete secret", "helm -n locks rollback")]
    mentions(output, "voter raftlock-1 is not ready", BLOCKED, *remedy)
    mentions(MANUAL, BLOCKED)

    lab.step("after a refused automatic rollback, --no-hooks does not apply the refused upgrade")
    with lab.no_restart(), lab.down("raftlock-0"):
        mentions(lab.refused_upgrade(additions, lab.atomic), "voter raftlock-0 is not ready")
        mentions(lab.refused_upgrade(), BLOCKED)
        lab.delete_pending_rollback()
        same(history(lab)[2:], ["deployed", "failed"], "the revisions")
        run(*lab.rollback_command(3, "--no-hooks"))
        same(installed(), intended, "the objects after the rollback")
        same(history(lab)[-1], "deployed", "the newest revision")

    lab.step("upgrades work again")
    with lab.no_restart():
        lab.upgrade()
    lab.check_lock()


def installed() -> tuple[object, str]:
    """The servers' pod template, and the names of the ConfigMaps."""
    return get("statefulset", "raftlock")["spec"]["template"], kubectl("get", "configmaps", "-o", "name")


def history(lab: Lab) -> list[str]:
    """The status of each revision."""
    return [revision["status"] for revision in json.loads(run(*lab.documented("helm -n locks history"), "--output=json"))]


def has_logged(lab: Lab, pod: str, text: str, container: str = "raftlock") -> bool:
    log = lab.kubelet.pods[pod].log(container)
    return log.exists() and text in log.read_text()
