"""What clients notice while every pod is replaced, with Raft's default timing. DNS keeps returning each pod's old address for a while."""

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from raftlock_harness import until

from .. import api
from ..container import CPU_REQUEST
from ..driver import Driver
from ..lab import Lab, kubectl, servers
from ..support import PATIENCE, check, in_background, run, same
from .upgrade import check_image

TTL_MS = 10_000
PAUSE_SECONDS_MAX = 2
GRANT_INTERVAL_SECONDS = 0.2


def during_rollouts(lab: Lab) -> None:
    """Revision 1 has the chart and the servers of the previous release."""
    todays_chart = lab.chart
    lab.chart = Path(lab.programs.previous_chart)
    install_with_default_timing(lab, "previous")
    lab.chart = todays_chart

    for old, new in (("previous", "first"), ("first", "second")):
        lab.step(f"upgrade from {old} to {new}")
        with stays_available(lab), lab.stops(servers(3)):
            lab.upgrade("--reuse-values", f"--set=image.tag={new}")
        check_image(lab, new)

    lab.step("roll back to previous")
    with stays_available(lab), lab.stops(servers(3)):
        run(*lab.rollback_command(1))
        lab.await_rollout()
    check_image(lab, "previous")


def during_drains(lab: Lab) -> None:
    install_with_default_timing(lab, "first")
    with stays_available(lab), lab.stops(servers(3)):
        # Only the disruption budget delays the next eviction.
        for name, pod in lab.server_pods().items():
            lab.step(f"drain the node of {name}")
            kubectl("drain", pod["spec"]["nodeName"])
        lab.await_rollout()


def while_replacing_every_disk(lab: Lab) -> None:
    install_with_default_timing(lab, "first")
    cluster_id, old_ids = lab.cluster_id(), {member["id"] for member in lab.members()}
    with stays_available(lab):
        for name in servers(3):
            lab.step(f"replace the disk of {name}")
            replace_disk(lab, name)
    lab.await_voters(3)
    same(old_ids & {member["id"] for member in lab.members()}, set(), "the members that kept their disks")
    same(lab.cluster_id(), cluster_id, "the cluster ID")


def install_with_default_timing(lab: Lab, tag: str) -> None:
    lab.step("install")
    lab.kubelet.node.timing.clear()
    lab.issue_certificates()
    lab.upgrade(f"--set=image.tag={tag}")
    lab.await_voters(3)


def replace_disk(lab: Lab, name: str) -> None:
    """Returns as soon as the new pod passes /readyz. kubectl and the readiness probe are slow enough to hide a premature pass."""
    old = lab.kubelet.pods[name]
    api.call(f"{api.IN_NAMESPACE}/persistentvolumeclaims/data-{name}", "DELETE")
    api.call(f"{api.IN_NAMESPACE}/pods/{name}", "DELETE")
    until(f"{name} is replaced", lambda: lab.kubelet.pods[name] is not old, limit=PATIENCE)

    def is_ready() -> bool:
        try:
            api.OPENER.open(f"https://{lab.kubelet.pods[name].sandbox.literal}:50053/readyz", timeout=PATIENCE).close()
        except OSError:
            return False
        return True

    until(f"{name} passes /readyz", is_ready, pause=lambda _: time.sleep(0.1), limit=PATIENCE)


@contextmanager
def stays_available(lab: Lab, connect: Callable[[str], Driver] | None = None) -> Iterator[None]:
    """
    Each client keeps one lock throughout, and acquires and releases another without an error or a long pause.

    Without `connect`, the clients know only the Service.
    """
    # Like an application in its own pod, a client does not compete with Helm and the control plane for the CPU.
    drivers = {client: connect(client) if connect else lab.connect(client, *CPU_REQUEST) for client in lab.programs.clients}
    tokens = {client: driver.ask(f"held lock held:{client} ttl={TTL_MS}", "held") for client, driver in drivers.items()}

    def acquire_and_release(client: str) -> None:
        drivers[client].ask(f"other lock other:{client} ttl={TTL_MS}", "held")
        drivers[client].ask("other release", "released")

    with measures_pauses(lab, {client: partial(acquire_and_release, client) for client in drivers}):
        yield
    for client, driver in drivers.items():
        driver.ask(f"query holds held:{client} {tokens[client]}", "holds true")
        driver.ask("held check", "valid")
        driver.close()


@contextmanager
def measures_pauses(lab: Lab, calls: Mapping[str, Callable[[], None]]) -> Iterator[None]:
    """Repeats each client's call in the background, and checks the longest time between two successes."""
    pauses, done = dict.fromkeys(calls, 0.0), threading.Event()

    def repeat(client: str) -> None:
        previous, is_last = time.monotonic(), False
        while not is_last:
            is_last = done.wait(GRANT_INTERVAL_SECONDS)
            calls[client]()
            now = time.monotonic()
            if now - previous > PAUSE_SECONDS_MAX / 4:
                lab.step(f"{client} had no grant for {now - previous:.2f} s")
            pauses[client], previous = max(pauses[client], now - previous), now

    threads = [in_background(partial(repeat, client)) for client in calls]
    yield
    done.set()
    for thread in threads:
        thread.join()
    lab.step("longest pause between grants: " + ", ".join(f"{client} {pause:.2f} s" for client, pause in pauses.items()))
    check(max(pauses.values()) <= PAUSE_SECONDS_MAX, f"grants should pause for at most {PAUSE_SECONDS_MAX} s")
