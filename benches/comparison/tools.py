"""The programs and libraries that the comparison needs: their versions, and how to install each."""

import importlib.metadata
import os
import re
import shutil
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

from .processes import ERRORS, ROOT, Failure, output

JARS = Path("/usr/share/java")
GOPATH = Path("/usr/share/gocode")
ZOOKEEPER_CLASSPATH = os.environ.get("ZOOKEEPER_CLASSPATH", f"{JARS}/zookeeper.jar:{JARS}/slf4j-simple.jar")


@dataclass(frozen=True)
class Tool:
    install: str
    #: Returns text that contains the version. Fails if the tool is missing.
    describe: Callable[[], str]
    oldest: tuple[int, ...] = ()


def postgresql(name: str) -> Path:
    """Debian does not put the server's programs in PATH."""
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    return Path(initdb).resolve().with_name(name)


def text_after(marker: str, file: Path) -> str:
    return file.read_text().split(marker)[1]


def conda(package: str) -> str:
    return f"micromamba create -p ~/{package} -c conda-forge {package}, and put ~/{package}/bin first in PATH"


def pypi(name: str) -> Tool:
    return Tool(f"pip install {name}, in a virtual environment", lambda: importlib.metadata.version(name))


def crate(name: str) -> Tool:
    return Tool("Cargo downloads it", lambda: text_after(f"\n{name} =", ROOT / "benches/drivers/rust/Cargo.toml"))


TOOLS = {
    "gcc": Tool("apt-get install gcc", lambda: output("gcc", "-dumpfullversion")),
    "sqlite": Tool("apt-get install libsqlite3-dev", lambda: text_after("#define SQLITE_VERSION ", Path("/usr/include/sqlite3.h"))),
    "protoc": Tool("apt-get install protobuf-compiler libprotobuf-dev", lambda: output("protoc", "--version")),
    "go": Tool(conda("go-nocgo"), lambda: output("go", "version"), (1, 24)),
    "java": Tool("apt-get install default-jdk-headless", lambda: output("javac", "--version"), (17,)),
    "node": Tool(conda("nodejs"), lambda: output("node", "--version"), (20,)),
    "etcd": Tool("apt-get install etcd-server", lambda: output("etcd", "--version"), (3, 4)),
    "etcdctl": Tool("apt-get install etcd-client", lambda: output("etcdctl", "version"), (3, 4)),
    "zookeeper": Tool(
        "apt-get install libzookeeper-java",
        lambda: output("java", "-cp", ZOOKEEPER_CLASSPATH, "org.apache.zookeeper.version.VersionInfoMain"),
    ),
    "redis": Tool(conda("redis-server"), lambda: output("redis-server", "--version"), (8, 4)),
    "postgresql": Tool("apt-get install postgresql", lambda: output(postgresql("postgres"), "--version")),
    "curator": Tool("apt-get install libcurator-recipes-java", lambda: max(JARS.glob("curator-recipes-*.jar")).name),
    "concurrency": Tool(
        "apt-get install golang-etcd-server-dev, on Debian 12",
        lambda: text_after("\tVersion ", GOPATH / "src/go.etcd.io/etcd/version/version.go"),
    ),
    **{name: pypi(name) for name in ("kazoo", "pottery", "hiredis")},
    **{name: crate(name) for name in ("etcd-client", "zookeeper-client", "rslock")},
}


def version(name: str) -> str:
    tool = TOOLS[name]
    try:
        found: str = re.findall(r"\d+(?:\.\d+)*", tool.describe())[0]
    except (*ERRORS, ImportError):
        raise Failure(f"{name} is missing: {tool.install}") from None
    if numbers(found) < tool.oldest:
        raise Failure(f"{name} {found} is older than {'.'.join(map(str, tool.oldest))}: {tool.install}")
    return found


def numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, version.split(".")))


def require(names: Iterable[str]) -> dict[str, str]:
    """Returns the version of each tool, or fails with all that are missing."""
    versions, problems = {}, []
    for name in sorted(set(names)):
        try:
            versions[name] = version(name)
        except Failure as failure:
            problems.append(f"\n  {failure}")
    if problems:
        raise Failure("install these tools, or choose other --systems:" + "".join(problems))
    return versions
