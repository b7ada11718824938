"""Builds the server and the drivers of the clients, and installs the tools. This happens outside the namespaces of the cases."""

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from raftlock_harness import ROOT

BUILT = ROOT / "target/debug"
CACHE = ROOT / "target/network"

#: The commit of the previous release, whose servers and clients must work with today's.
PREVIOUS = (ROOT / "tests/compat/previous").read_text().strip()
CLIENTS = ("rust", "python", "go", "javascript", "java")
PREVIOUS_CLIENTS = ("go-previous", "javascript-previous", "java-previous")


@dataclass
class Programs:
    server: str
    #: The command of each client's driver.
    clients: dict[str, list[str]] = field(default_factory=dict)
    previous_clients: dict[str, list[str]] = field(default_factory=dict)
    previous_server: str | None = None


def build_workspace() -> None:
    run(ROOT / "tests/harness/build")


def build_driver(client: str, directory: Path) -> list[str]:
    """Builds a client's driver into `directory`, and returns its command."""
    language, _, release = client.partition("-")
    source, output = previous_source() if release else ROOT, directory / client
    match language:
        case "rust":
            return [str(shutil.copy(BUILT / "driver", output))]
        case "python":
            shutil.copytree(source / "client/python/raftlock", output / "raftlock")
            shutil.copy(BUILT / "lib_raftlock.so", output / "raftlock/_raftlock.abi3.so")
            return [sys.executable, str(shutil.copy(source / "client/python/tests/driver.py", output))]
        case "go":
            run(find_go(), "-C", source / "client/go", "build", "-buildvcs=false", "-o", output, "./internal/driver")
            return [str(output)]
        case "javascript":
            return ["node", str(source / "client/javascript/test/driver.mjs")]
        case "java":
            # These flags save CPU time at startup. The last one avoids a file in /tmp that is named after the process id.
            flags = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData"]
            files = [*source.glob("client/java/src/main/java/raftlock/*.java"), *source.glob("client/java/src/test/java/*.java")]
            run("javac", *(f"-J{flag}" for flag in flags), "-d", output, *files)
            return ["java", *flags, "-cp", str(output), "Driver"]
    raise ValueError(f"unknown client {client}")


def previous_source() -> Path:
    source = CACHE / PREVIOUS
    if not source.exists():
        # Renamed when complete, so that an interrupted run leaves no partial copy behind.
        partial = CACHE / f"{PREVIOUS}.{os.getpid()}"
        partial.mkdir(parents=True)
        archive = subprocess.run(["git", "archive", PREVIOUS], cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout
        subprocess.run(["tar", "-xC", partial], input=archive, check=True)
        try:
            partial.rename(source)
        except OSError:
            shutil.rmtree(partial)  # A concurrent run was faster.
    return source


def build_previous_server() -> str:
    return subprocess.run([ROOT / "tests/compat/build", PREVIOUS], check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def find_go() -> str:
    """Go from where tests/conformance/run installs it, from PATH, or from conda-forge."""
    prefix = ROOT / "target/clients/go"
    go = shutil.which("go", path=prefix / "bin") or shutil.which("go") or from_conda_forge(prefix, "go-nocgo=1.26", "go")
    if not go:
        sys.exit("tests/faults: the Go client needs Go 1.24 or micromamba in PATH; --clients selects other clients")
    return go


def from_conda_forge(prefix: Path, package: str, program: str) -> str | None:
    if shutil.which("micromamba"):
        subprocess.run(["micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", package], stdout=sys.stderr)
    return shutil.which(program, path=prefix / "bin")


def install_tools(optional: Sequence[str]) -> None:
    run(ROOT / "tests/faults/install", *optional)


def run(*command: str | Path) -> None:
    if subprocess.run(command, cwd=ROOT, stdout=sys.stderr).returncode != 0:
        sys.exit(f"tests/faults: failed: {' '.join(map(str, command))}")
