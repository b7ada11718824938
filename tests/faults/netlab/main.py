"""The command line. Builds what the cases need, runs each in its own namespaces, and prints a table per scenario."""

import argparse
import asyncio
import contextlib
import dataclasses
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from raftlock_harness import RAFTLOCK, environment
from raftlock_harness.namespaces import ISOLATE

from . import programs
from .case import Case, Lab, Report, Stuck
from .network import Network
from .programs import CLIENTS, PREVIOUS_CLIENTS, Programs
from .scenarios import SCENARIOS

#: No case takes half as long, unless it hangs.
CASE_LIMIT = 420

#: Marks the process of one case. Its further arguments are the directory of the run, and the name of the case.
INSIDE = "--inside"

CASES = {f"{scenario}/{case.name}": case for scenario, cases in SCENARIOS.items() for case in cases}


def main() -> int:
    if sys.argv[1:2] == [INSIDE]:
        asyncio.run(run_inside(Path(sys.argv[2]), sys.argv[3]))
    arguments = parse_arguments()
    scenarios = SCENARIOS if "all" in arguments.scenarios else arguments.scenarios
    cases = {name: case for name, case in CASES.items() if name.split("/")[0] in scenarios and re.search(arguments.only, name)}
    if arguments.list:
        print("\n".join(cases))
        return 0
    if not cases:
        sys.exit(f"tests/faults: no case matches {arguments.only!r}; --list shows their names")
    if os.geteuid() != 0:
        sys.exit("tests/faults: needs root, to create network namespaces")

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory, began = Path(tempfile.mkdtemp(prefix="raftlock-network-")), time.monotonic()
    failed: list[str] = []
    try:
        prepared = prepare(arguments, {need for case in cases.values() for need in case.needs}, directory / "programs")
        (directory / "programs.json").write_text(json.dumps(dataclasses.asdict(prepared)))
        reports = asyncio.run(run_all(cases, directory, arguments.jobs))
        failed = [name for name, report in reports.items() if report.misses]
    except KeyboardInterrupt:
        return 130
    finally:
        shutil.rmtree(directory / "programs" if failed or arguments.keep else directory, ignore_errors=True)
    print_tables(reports)
    for name in failed:
        print(f"MISSED {name}: {'; '.join(reports[name].misses)}")
    logs = f"; logs are in {directory}" if directory.exists() else ""
    print(f"{len(cases) - len(failed)} passed, {len(failed)} failed in {time.monotonic() - began:.0f} s{logs}")
    return 1 if failed else 0


def parse_arguments() -> argparse.Namespace:
    def clients(text: str) -> list[str]:
        if unknown := set(text.split(",")) - {*CLIENTS, *PREVIOUS_CLIENTS}:
            raise argparse.ArgumentTypeError(f"unknown client {unknown.pop()!r}")
        return text.split(",")

    every_client = [*CLIENTS, *PREVIOUS_CLIENTS]
    parser = argparse.ArgumentParser(prog="tests/faults/network", description="Tests servers and clients on slow and faulty networks.")
    add = parser.add_argument
    add("scenarios", nargs="+", choices=[*SCENARIOS, "all"], metavar="SCENARIO", help=f"{', '.join(SCENARIOS)}, or all")
    add("--only", default="", metavar="REGEX", help="run only the cases whose names match")
    add("--list", action="store_true", help="print the names of the cases, and run nothing")
    add("--server", type=Path, default=RAFTLOCK, metavar="BINARY", help="default: $RAFTLOCK_PROGRAM or target/debug/raftlock")
    add("--previous", type=Path, metavar="BINARY", help="the server of the previous release; default: tests/compat/build")
    add("--clients", type=clients, default=every_client, metavar="A,B", help=f"default: {','.join(every_client)}")
    add("--no-build", action="store_true", help="use target/debug as it is, without running tests/harness/build")
    add("--jobs", type=int, default=2 * len(os.sched_getaffinity(0)), metavar="N", help="concurrent cases; default: two per CPU")
    add("--keep", action="store_true", help="keep the logs even if all cases pass")
    return parser.parse_args()


def prepare(arguments: argparse.Namespace, needs: set[str], directory: Path) -> Programs:
    directory.mkdir()
    programs.install_tools(["nginx"] if "nginx" in needs else [])
    if not arguments.no_build:
        programs.build_workspace()
    # A copy, so that a build during the run does not change the server under test.
    prepared = Programs(str(shutil.copy(arguments.server, directory / "raftlock")))
    for client in arguments.clients:
        if client in CLIENTS:
            prepared.clients[client] = programs.build_driver(client, directory)
        elif "previous-clients" in needs:
            prepared.previous_clients[client] = programs.build_driver(client, directory)
    if "previous-server" in needs:
        prepared.previous_server = str(arguments.previous.resolve()) if arguments.previous else programs.build_previous_server()
    return prepared


async def run_all(cases: dict[str, Case], directory: Path, jobs: int) -> dict[str, Report]:
    running: dict[str, asyncio.Task[Report]] = {}

    def load() -> int:
        return sum(cases[name].weight for name, task in running.items() if not task.done())

    for name, case in cases.items():
        while load() > 0 and load() + case.weight > jobs:
            await asyncio.wait([task for task in running.values() if not task.done()], return_when=asyncio.FIRST_COMPLETED)
        running[name] = asyncio.create_task(run_case(directory, name))
        # Starting servers and JVMs is the busiest part of a case, so cases do not start together.
        await asyncio.sleep(2)
    return {name: await task for name, task in running.items()}


async def run_case(directory: Path, name: str) -> Report:
    logs, began = directory / name, time.monotonic()
    logs.mkdir(parents=True)
    command = [*ISOLATE, sys.executable, sys.argv[0], INSIDE, str(directory), name]
    process = await asyncio.create_subprocess_exec(*command, env=environment(), stdin=subprocess.DEVNULL, start_new_session=True)
    status = await process.wait()
    report = Report(**json.loads((logs / "report.json").read_text())) if status == 0 else Report(misses=[f"exited with {status}"])
    print(f"{'FAILED' if report.misses else 'ok':6} {name} ({time.monotonic() - began:.0f} s)", flush=True)
    return report


async def run_inside(directory: Path, name: str) -> None:
    """Runs one case as the first process of its namespaces, writes its report, and exits."""
    if os.getpid() != 1:
        sys.exit(f"tests/faults: {INSIDE} is internal: it changes routes and mounts, and needs namespaces of its own")
    raise_priority()
    lab = Lab(Programs(**json.loads((directory / "programs.json").read_text())), Network(directory / name), Report())
    stalls = [0.0]
    watchdog = asyncio.create_task(record_stalls(stalls))
    try:
        await asyncio.wait_for(CASES[name].run(lab), CASE_LIMIT)
    except (Stuck, TimeoutError) as error:
        lab.report.misses.append(str(error) or f"did not finish in {CASE_LIMIT} s")
    watchdog.cancel()
    if lab.report.misses and max(stalls) > 0.2:
        lab.report.misses.append(f"(the machine was busy: the test itself stalled for up to {max(stalls):.2f} s)")
    (directory / name / "report.json").write_text(json.dumps(dataclasses.asdict(lab.report)))
    # The kernel kills the other processes. An orderly shutdown would only wait for them.
    os._exit(0)


def raise_priority() -> None:
    """Other work on the machine, such as a build, must not show up as latency. Linux shares the CPUs by session first."""
    with contextlib.suppress(OSError):
        os.nice(-10)
        Path("/proc/self/autogroup").write_text("-10")


async def record_stalls(stalls: list[float]) -> None:
    while True:
        due = time.monotonic() + 0.05
        await asyncio.sleep(0.05)
        stalls[0] = max(stalls[0], time.monotonic() - due)


def print_tables(reports: dict[str, Report]) -> None:
    """Cases whose names differ only in their last part share a table."""
    tables: dict[str, list[dict[str, str]]] = {}
    for name, report in reports.items():
        title, _, case = name.rpartition("/")
        tables.setdefault(title, []).extend({title: f"{case} {row}", **cells} for row, cells in report.rows.items())
    for rows in filter(None, tables.values()):
        columns = list(dict.fromkeys(column for row in rows for column in row))
        lines = [columns, *([row.get(column, "") for column in columns] for row in rows)]
        widths = [max(map(len, cells)) for cells in zip(*lines, strict=True)]
        print()
        for line in lines:
            print("  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip())
    print()
