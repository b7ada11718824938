"""The runbooks in docs/operations/kubernetes.md."""

import re
import textwrap

from ..lab import Lab, kubectl
from ..support import check, mentions, run, same
from ..tools import MANUAL
from .frontends import is_open
from .upgrade import install


def output_of(lab: Lab, pod: str) -> str:
    kubectl("apply", "-f", "-", stdin=textwrap.dedent(pod))
    run(*lab.documented("kubectl -n locks wait --for=jsonpath"))
    output = run(*lab.documented("kubectl -n locks logs read-raftlock"))
    run(*lab.documented("kubectl -n locks delete pod read-raftlock"))
    return output


def from_quorum_loss(lab: Lab) -> None:
    install(lab)
    cluster_id = lab.cluster_id()

    lab.step("a server with a new claim regains its vote")
    with lab.stops(["raftlock-1"]):
        run(*lab.documented("kubectl -n locks delete pvc data-raftlock-1"))
        run(*lab.documented("kubectl -n locks delete pod raftlock-1"))
        lab.await_rollout()
    lab.await_voters(3)
    same(lab.cluster_id(), cluster_id, "the cluster ID")
    lab.check_lock()

    lab.step("stop all servers, and read one's state with the documented pod")
    # Without --id, the CLI does not let one exec release a lock that another has acquired.
    lab.in_pod("lock", "finished", "--id=job")
    lab.in_pod("unlock", "finished", "--id=job", "--keep=1h")
    run(*lab.documented("kubectl -n locks scale"))
    run(*lab.documented("kubectl -n locks wait --for=delete"))
    (pod,) = re.findall(r"(?s)<<'END'\n(.*?) *END\n", MANUAL)
    state = output_of(lab, pod)
    mentions(state, "held", "--grant-after", "--token-floor")
    (backup_args,) = re.findall(r"`(args: \[backup.*?)`", MANUAL)
    backup = lab.directory / "marks.jsonl"
    backup.write_text(output_of(lab, re.sub(r"args: .*", backup_args, pod)))

    lab.step("bootstrap a new cluster that clients cannot reach, and restore")
    run(*lab.documented("kubectl -n locks delete pvc -l"))
    delay, floor = re.findall(r"--grant-after (\w+) --token-floor (\d+)", state)[0]
    flags, unchecked = f"--grant-after={delay},--token-floor={floor}", "--set=upgradeCheck.enabled=false"
    lab.upgrade(f"--set=extraArgs={{{flags},--listen=127.0.0.1:50061}}", unchecked, *lab.force_conflicts)
    sandbox = lab.kubelet.pods["raftlock-0"].sandbox
    check(not is_open(sandbox.ip, 50051), "the client port should be closed")
    # Like `kubectl port-forward`, this connects from inside the pod's network namespace.
    target = ["--endpoints=localhost:50061", f"--tls={lab.certs}/raftlock"]
    mentions(run(*sandbox.wrap, lab.programs.raftlock, "restore", backup, *target), "1 restored")

    lab.step("let clients back in")
    lab.upgrade(f"--set=extraArgs={{{flags}}}", unchecked)
    mentions(lab.in_pod("get", "finished", "--json"), '"done": true')
    check(lab.cluster_id() != cluster_id, "the servers should form a new cluster")
    check(int(re.findall(r"token (\d+)", lab.in_pod("lock", "new"))[0]) > int(floor), "fencing tokens should exceed the floor")
