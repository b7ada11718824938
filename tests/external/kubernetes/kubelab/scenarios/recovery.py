"""The runbooks in docs/operations/kubernetes.md."""

import re
import textwrap

from raftlock_harness import ROOT

from ..lab import Lab, get, kubectl
from ..support import check, mentions, same, until
from .upgrade import install


def from_quorum_loss(lab: Lab) -> None:
    install(lab)
    cluster_id = lab.cluster_id()

    lab.step("a server with a new claim regains its vote")
    with lab.stops(["raftlock-1"]):
        kubectl("delete", "pvc", "data-raftlock-1", "--wait=false")
        kubectl("delete", "pod", "raftlock-1")
        lab.await_rollout()
    lab.await_voters(3)
    same(lab.cluster_id(), cluster_id, "the cluster ID")
    lab.check_lock()

    lab.step("stop all servers, and read one's state with the documented pod")
    kubectl("scale", "statefulset", "raftlock", "--replicas", "0")
    until("the pods are gone", lambda: not lab.server_pods())
    (pod,) = re.findall(r"(?s)<<'END'\n(.*?) *END\n", (ROOT / "docs/operations/kubernetes.md").read_text())
    kubectl("apply", "-f", "-", stdin=textwrap.dedent(pod))
    until("the pod exits", lambda: get("pod", "read-raftlock")["status"]["phase"] in ("Succeeded", "Failed"))
    state = kubectl("logs", "read-raftlock")
    mentions(state, "held", "--grant-after", "--token-floor")
    kubectl("delete", "pod", "read-raftlock")

    lab.step("bootstrap a new cluster")
    kubectl("delete", "pvc", "-l", "app=raftlock")
    delay, floor = re.findall(r"--grant-after (\w+) --token-floor (\d+)", state)[0]
    flags = [f"--set=extraArgs={{--grant-after={delay},--token-floor={floor}}}", "--set=upgradeCheck.enabled=false"]
    lab.upgrade(*flags, *lab.force_conflicts)
    check(lab.cluster_id() != cluster_id, "the servers should form a new cluster")
    check(int(re.findall(r"token (\d+)", lab.in_pod("lock", "new"))[0]) > int(floor), "fencing tokens should exceed the floor")
