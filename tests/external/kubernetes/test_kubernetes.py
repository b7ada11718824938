"""The Helm chart and the manifests. `kubelab/__init__.py` explains how the scenarios run; they need root."""

import dataclasses
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path

import pytest
from kubelab import tools
from kubelab.scenarios import SCENARIOS, TIMED, chart
from netlab.programs import build_driver, build_previous_server, build_workspace, previous_source
from raftlock_harness import RAFTLOCK, ROOT, run
from raftlock_harness.namespaces import ISOLATE

#: Seconds. No scenario takes half as long on an idle machine.
SCENARIO_LIMIT = 1200


def test_chart() -> None:
    chart.check_chart()


def test_the_manifests_match_the_kubernetes_schemas(tmp_path: Path) -> None:
    (tmp_path / "manifests.yaml").write_text(run(tools.BIN / "kubectl", "kustomize", ROOT / "deploy/kubernetes"))
    run("kubernetes-validate", "--strict", "--quiet", tmp_path / "manifests.yaml")


@pytest.mark.timeout(3 * SCENARIO_LIMIT)
@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(name: str, runs: dict[str, Future[str | None]]) -> None:
    if failure := runs[name].result():
        pytest.fail(failure, pytrace=False)


@pytest.fixture(scope="module")
def runs(request: pytest.FixtureRequest) -> Iterator[dict[str, Future[str | None]]]:
    """Starts the selected scenarios. They mostly wait, so several run concurrently."""
    tests = (item for item in request.session.items if isinstance(item, pytest.Function) and item.function is test_scenario)
    names = [str(test.callspec.params["name"]) for test in tests]
    # Not in TMPDIR, which may be a tmpfs: the servers run with the chart's flags, and reject a volatile data directory.
    directory = Path(tempfile.mkdtemp(prefix="kubernetes-", dir=tools.TOOLS))
    pool = ThreadPoolExecutor(request.config.getoption("--jobs"))
    try:
        programs = prepare(names, request.config, directory / "programs")
        (directory / "programs.json").write_text(json.dumps(dataclasses.asdict(programs)))
        timed = {name: pool.submit(run_scenario, directory, name) for name in names if name in TIMED}
        wait(timed.values())
        yield timed | {name: pool.submit(run_scenario, directory, name) for name in names if name not in TIMED}
    finally:
        pool.shutdown(cancel_futures=True)
        shutil.rmtree(directory / "programs" if request.session.testsfailed else directory)


def prepare(names: list[str], config: pytest.Config, directory: Path) -> tools.Programs:
    directory.mkdir()
    if not config.getoption("--no-build"):
        build_workspace()
    servers = {"raftlock": RAFTLOCK}
    if "rollouts" in names:
        servers["previous"] = Path(build_previous_server())
    tools.build_images(directory / "images", servers)
    # The Rust client holds the lock in every scenario.
    languages = ["rust", *(config.getoption("--clients") if {"clients", "key-rotation", *TIMED} & set(names) else [])]
    clients = {client: build_driver(client, directory) for client in dict.fromkeys(languages)}
    suite = str(shutil.copy(process_tests(), directory)) if "key-rotation" in names else ""
    previous_chart = str(previous_source() / "deploy/helm") if "rollouts" in names else ""
    return tools.Programs(str(directory / "images"), str(tools.HELMS[config.getoption("--helm")]), clients, suite, previous_chart)


def process_tests() -> str:
    """Asks Cargo for the test binary's path, which depends on the layout of the build directory."""
    build = ["cargo", "test", "--workspace", "--locked", "--test=processes", "--no-run", "--message-format=json"]
    artifacts = map(json.loads, subprocess.check_output(build, cwd=ROOT).splitlines())
    return next(str(built["executable"]) for built in artifacts if built.get("executable") and built["target"]["name"] == "processes")


def run_scenario(directory: Path, name: str) -> str | None:
    """Returns the output of a scenario that fails."""
    logs = directory / name
    logs.mkdir()
    command = [*ISOLATE, sys.executable, "-m", "kubelab", str(directory), name]
    env = {"PATH": os.environ["PATH"], "HOME": str(logs), "PYTHONPATH": os.pathsep.join(sys.path)}
    # deploy/release sets this to the packaged chart.
    env["RAFTLOCK_CHART"] = os.environ.get("RAFTLOCK_CHART", str(tools.CHART))
    with (logs / "scenario.log").open("w") as log:
        try:
            # Linux shares the CPUs by session first, so a build cannot starve a scenario that has its own.
            subprocess.run(command, env=env, stdout=log, stderr=log, timeout=SCENARIO_LIMIT, start_new_session=True, check=True)
        except subprocess.SubprocessError as error:
            return f"{(logs / 'scenario.log').read_text()}\n{error}\nThe logs are in {logs}"
    return None
