"""Builds and runs the committed Dockerfile, docker-compose.yml and Kubernetes pods.

Needs a Docker engine and docker-compose. Without the Dockerfile's base images, `stand-in-images` makes substitutes, which needs root.
Uses the image name `raftlock`, the container names `raftlock_node1` to `raftlock_node3`, and the ports 5001 to 5003 and 50051.
"""

from collections.abc import Iterator
from pathlib import Path

import containers
import pods
import pytest
from raftlock_harness import ROOT, attempt, run

pytestmark = pytest.mark.timeout(3 * containers.BUILD_SECONDS)


@pytest.fixture(scope="module", autouse=True)
def raftlock(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Builds the image, and returns a copy of its binary."""
    run("docker", "info")
    stand_ins = run(Path(__file__).with_name("stand-in-images"), limit=containers.BUILD_SECONDS).split()
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(ROOT)
        # Every engine has the classic builder.
        patch.setenv("DOCKER_BUILDKIT", "0")
        patch.setenv("COMPOSE_DOCKER_CLI_BUILD", "0")
        try:
            binary = tmp_path_factory.mktemp("image") / "raftlock"
            containers.build(binary)
            yield binary
        finally:
            # Elsewhere, these names mean a registry's images.
            for name in stand_ins:
                attempt("docker", "rmi", name)


@pytest.fixture
def steps(raftlock: Path) -> Iterator[containers.Check]:
    containers.prepare()
    steps = containers.Check(raftlock)
    yield steps
    if steps.running:
        steps.running.kill()
    show_logs(containers.SINGLE, *containers.NODES)
    containers.clean_up()


def show_logs(*names: str) -> None:
    """pytest shows this output only after a failure."""
    for name in names:
        print(f"--- {name}", *containers.logs_of(name).splitlines()[-40:], sep="\n")


def test_a_single_container(steps: containers.Check) -> None:
    steps.single()


def test_the_compose_cluster_keeps_its_locks_through_faults_and_restarts(steps: containers.Check) -> None:
    steps.up()
    steps.each_port()
    steps.logs()
    steps.steady()
    steps.kill_leader()
    steps.cut_off_leader()
    steps.rolling_restart()
    steps.still_steady()
    steps.down_and_up()


def test_the_kubernetes_pods_serve_with_tls_and_keep_a_lock_while_each_is_replaced(tmp_path: Path) -> None:
    pods.clean_up()
    try:
        pods.replace_each(tmp_path)
    finally:
        show_logs(*pods.PODS.values())
        pods.clean_up()
