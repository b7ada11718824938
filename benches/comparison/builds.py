"""Compiles RaftLock and the load generators, each once. A function for a load generator returns the command that starts it."""

import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from .processes import ROOT, WORK, Failure, output

DRIVERS = ROOT / "benches/drivers"
CFLAGS = ["-O2", "-Wall", "-Wextra"]

Command = list[str | Path]


@dataclass(frozen=True)
class Version:
    """A RaftLock binary, and the checkout that has its clients."""

    name: str
    program: Path
    checkout: Path
    python_library: Path | None = None
    #: The same code without profile-guided optimization, if `program` has it. It serves as the Rust client.
    ordinary: Path | None = None

    def directory(self, name: str) -> Path:
        """An empty directory for build products."""
        path = WORK / self.name / name
        shutil.rmtree(path, ignore_errors=True)
        path.mkdir(parents=True)
        return path


def cargo_build(product: str, *selection: str) -> Path:
    if subprocess.run(["cargo", "build", "--release", "--locked", *selection], cwd=ROOT).returncode != 0:
        raise Failure(f"cannot build {product}")
    return ROOT / "target/release" / product


def build_release() -> Path:
    """With the profile and the features that `cargo install` uses."""
    return cargo_build("raftlock", "--package", "raftlock-cli")


def gcc(name: str, *inputs: str | Path) -> Path:
    WORK.mkdir(parents=True, exist_ok=True)
    output("gcc", *CFLAGS, "-o", WORK / name, *inputs)
    return WORK / name


@cache
def peer_load() -> Path:
    return gcc("load", *DRIVERS.glob("peers/*.c"))


@cache
def floor_server() -> Path:
    return gcc("floor", DRIVERS / "floor.c", "-lsqlite3")


@cache
def go(version: Version) -> Command:
    module = version.directory("go")
    shutil.copytree(DRIVERS / "go", module, dirs_exist_ok=True)
    output("go", "mod", "edit", "-replace", f"raftlock={version.checkout}/client/go", cwd=module)
    output("go", "build", "-buildvcs=false", "-o", "load", cwd=module, env=os.environ | {"CGO_ENABLED": "0", "GOWORK": "off"})
    return [module / "load"]


@cache
def java(version: Version) -> Command:
    classes = version.directory("java")
    output("javac", "-d", classes, DRIVERS / "Load.java", *version.checkout.glob("client/java/src/main/java/raftlock/*.java"))
    return ["java", "-cp", classes, "Load"]


def javascript(version: Version) -> Command:
    return ["node", DRIVERS / "load.mjs", version.checkout]


@cache
def python(version: Version) -> Command:
    library = version.python_library or cargo_build("lib_raftlock.so", "--package", "raftlock-python")
    directory = version.directory("python")
    shutil.copytree(version.checkout / "client/python/raftlock", directory / "raftlock", ignore=shutil.ignore_patterns("*.so"))
    shutil.copy(library, directory / "raftlock/_raftlock.abi3.so")
    # Python imports from the script's directory first.
    return [sys.executable, shutil.copy(DRIVERS / "load.py", directory)]
