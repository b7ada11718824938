"""Compiles RaftLock and the load generators, each once. A function for a load generator returns the command that starts it."""

import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from .processes import ROOT, WORK, Failure, output
from .tools import GOPATH, JARS, ZOOKEEPER_CLASSPATH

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
def concurrency() -> Command:
    environment = os.environ | {"CGO_ENABLED": "0", "GO111MODULE": "off", "GOPATH": str(GOPATH)}
    output("go", "build", "-buildvcs=false", "-tags=etcd", "-o", WORK / "concurrency", cwd=DRIVERS / "go", env=environment)
    return [WORK / "concurrency"]


@cache
def rust(version: Version) -> Command:
    crate = version.directory("rust")
    shutil.copy2(DRIVERS / "rust/main.rs", crate)
    shutil.copy(ROOT / "Cargo.lock", crate)
    (crate / "Cargo.toml").write_text((DRIVERS / "rust/Cargo.toml").read_text().replace("../../..", str(version.checkout)))
    if subprocess.run(["cargo", "build", "--quiet", "--release", "--target-dir", WORK / "cargo"], cwd=crate).returncode != 0:
        raise Failure("cannot build benches/drivers/rust")
    return [shutil.copy(WORK / "cargo/release/load", crate)]


@cache
def curator() -> Command:
    jars = [f"{JARS}/{name}.jar" for name in ("curator-recipes", "curator-framework", "curator-client", "guava")]
    classpath = ":".join([f"{JARS}/slf4j-nop.jar", ZOOKEEPER_CLASSPATH, *jars, f"{WORK}/curator"])
    output("javac", "-cp", classpath, "-d", WORK / "curator", DRIVERS / "java/Loop.java", DRIVERS / "java/Curator.java")
    return ["java", "-cp", classpath, "Curator"]


@cache
def java(version: Version) -> Command:
    classes = version.directory("java")
    client = version.checkout.glob("client/java/src/main/java/raftlock/*.java")
    output("javac", "-d", classes, DRIVERS / "java/Loop.java", DRIVERS / "java/Load.java", *client)
    return ["java", "-cp", classes, "Load"]


def javascript(version: Version) -> Command:
    # Otherwise V8 discards its optimized code between turns.
    return ["node", "--no-memory-reducer", DRIVERS / "load.mjs", version.checkout]


@cache
def python(version: Version) -> Command:
    library = version.python_library or cargo_build("lib_raftlock.so", "--package", "raftlock-python")
    directory = version.directory("python")
    shutil.copytree(version.checkout / "client/python/raftlock", directory / "raftlock", ignore=shutil.ignore_patterns("*.so"))
    shutil.copy(library, directory / "raftlock/_raftlock.abi3.so")
    # Python imports from the script's directory first.
    return [sys.executable, shutil.copy(DRIVERS / "load.py", directory)]


def python_peer(library: str) -> Command:
    return [sys.executable, DRIVERS / "load.py", library]


@cache
def conformance_driver(version: Version, language: str) -> Command:
    """The program through which the conformance suite uses a client."""
    clients = version.checkout / "client"
    match language:
        case "rust":
            return [cargo_build("driver", "--package", "raftlock-cli", "--package", "raftlock-conformance")]
        case "python":
            package = Path(python(version)[1]).parent
            return [sys.executable, shutil.copy(clients / "python/tests/driver.py", package)]
        case "go":
            driver = version.directory("go-driver") / "driver"
            output("go", "build", "-buildvcs=false", "-o", driver, "./internal/driver", cwd=clients / "go")
            return [driver]
        case "java":
            classes = version.directory("java-driver")
            output("javac", "-d", classes, *clients.glob("java/src/main/java/raftlock/*.java"), *clients.glob("java/src/test/java/*.java"))
            return ["java", "-cp", classes, "Driver"]
        case _:
            return ["node", clients / "javascript/test/driver.mjs"]
