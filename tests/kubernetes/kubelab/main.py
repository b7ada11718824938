"""The command line. Prepares the programs, and runs each scenario in its own namespaces."""

import argparse
import dataclasses
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from netlab.programs import CLIENTS, build_driver, build_workspace

from . import tools
from .lab import Lab
from .scenarios import CI, SCENARIOS, chart
from .support import Failed
from .tools import HELMS, RELEASE, ROOT, Programs

#: Marks the process of one scenario. Its further arguments are the directory of the run, and the name of the scenario.
INSIDE = "--inside"

#: Seconds. No scenario takes a quarter as long on an idle machine.
SCENARIO_LIMIT = 1200


def main() -> int:
    if sys.argv[1:2] == [INSIDE]:
        run_inside(Path(sys.argv[2]), sys.argv[3])
    # Exit at once, which ends the scenarios too, instead of waiting for the threads that run them.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    arguments, began = parse_arguments(), time.monotonic()
    groups = {"ci": ["chart", *CI], "all": ["chart", *SCENARIOS]}
    names = list(dict.fromkeys(name for given in arguments.scenarios for name in groups.get(given, [given])))
    try:
        tools.install()
        if "chart" in names:
            names.remove("chart")
            chart.check_chart()
            print("ok     chart", flush=True)
        return run_all(names, arguments, began) if names else 0
    except Failed as error:
        sys.exit(f"tests/kubernetes: failed: {error}")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/kubernetes/run", description="Tests the Helm chart on a real Kubernetes control plane.")
    add, names = parser.add_argument, ["chart", *SCENARIOS, "ci", "all"]
    add("scenarios", nargs="+", choices=names, metavar="SCENARIO", help=f"{', '.join(names)}. ci is chart, {', '.join(CI)}")
    add("--helm", choices=HELMS, default="4", help="the major version of Helm; default: 4")
    add("--server", type=Path, default=ROOT / "target/debug/raftlock", metavar="BINARY", help="default: target/debug/raftlock")
    add("--released", type=Path, metavar="BINARY", help=f"the server of {RELEASE}, for released-servers; default: build it")
    add("--clients", nargs="+", choices=CLIENTS, default=CLIENTS, help="for clients and key-rotation; default: all")
    add("--no-build", action="store_true", help="use target/debug as it is, without `cargo build --workspace --lib --tests`")
    add("--jobs", type=int, default=3, metavar="N", help="concurrent scenarios; default: 3")
    add("--keep", action="store_true", help="keep the logs even if all scenarios pass")
    return parser.parse_args()


def run_all(names: list[str], arguments: argparse.Namespace, began: float) -> int:
    if os.geteuid() != 0:
        sys.exit("tests/kubernetes: needs root, to create namespaces")
    # Not in TMPDIR, which may be a tmpfs: the servers run with the chart's flags, and reject a volatile data directory.
    directory = Path(tempfile.mkdtemp(prefix="run-", dir=tools.TOOLS))
    try:
        programs = prepare(names, arguments, directory / "programs")
        (directory / "programs.json").write_text(json.dumps(dataclasses.asdict(programs)))
        with ThreadPoolExecutor(arguments.jobs) as pool:
            failed = list(pool.map(lambda name: run_scenario(directory, name), names)).count(False)
    finally:
        shutil.rmtree(directory / "programs", ignore_errors=True)
    if not failed and not arguments.keep:
        shutil.rmtree(directory)
    logs = f"; logs are in {directory}" if directory.exists() else ""
    print(f"{len(names) - failed} passed, {failed} failed in {time.monotonic() - began:.0f} s{logs}")
    return 1 if failed else 0


def prepare(names: list[str], arguments: argparse.Namespace, directory: Path) -> Programs:
    directory.mkdir()
    if not arguments.no_build:
        build_workspace()
    released = arguments.server
    if "released-servers" in names:
        build = [str(ROOT / "tests/compat/build"), RELEASE]
        released = arguments.released or Path(subprocess.check_output(build, text=True).strip())
    tools.build_images(directory / "images", arguments.server, released)
    # The Rust client holds the lock in every scenario.
    languages = ["rust", *(arguments.clients if {"clients", "key-rotation"} & set(names) else [])]
    clients = {client: build_driver(client, directory) for client in dict.fromkeys(languages)}
    return Programs(str(directory / "images"), str(HELMS[arguments.helm]), clients)


def run_scenario(directory: Path, name: str) -> bool:
    logs, began = directory / name, time.monotonic()
    logs.mkdir()
    # If this process dies, so does `unshare`, then the scenario, and with the scenario every process in its PID namespace.
    isolate = ["setpriv", "--pdeathsig=KILL", "unshare", "--net", "--mount", "--pid", "--kill-child", "--mount-proc"]
    command = [*isolate, sys.executable, sys.argv[0], INSIDE, str(directory), name]
    env = {"PATH": os.environ["PATH"], "HOME": str(logs)}
    with (logs / "scenario.log").open("w") as log:
        try:
            # Linux shares the CPUs by session first, so a build cannot starve a scenario that has its own.
            passed = (
                subprocess.run(command, env=env, stdout=log, stderr=log, timeout=SCENARIO_LIMIT, start_new_session=True).returncode == 0
            )
        except subprocess.TimeoutExpired:
            passed = False
    details = "" if passed else "\n" + (logs / "scenario.log").read_text()
    print(f"{'ok' if passed else 'FAILED':6} {name} ({time.monotonic() - began:.0f} s){details}", flush=True)
    return passed


def run_inside(directory: Path, name: str) -> None:
    """Runs one scenario as the first process of its namespaces, and exits. The kernel then kills the other processes."""
    if os.getpid() != 1:
        sys.exit(f"tests/kubernetes: {INSIDE} is internal: it changes routes and mounts, and needs namespaces of its own")
    try:
        lab = Lab(Programs(**json.loads((directory / "programs.json").read_text())), directory / name)
        SCENARIOS[name](lab)
        lab.step("passed")
    except Exception:  # noqa: BLE001
        traceback.print_exc()
        os._exit(1)
    os._exit(0)
