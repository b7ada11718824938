"""Finds the tools that tests/external/install installs, and builds the container images."""

import re
import shutil
from dataclasses import dataclass, field
from pathlib import Path

from raftlock_harness import ROOT

from .support import run

CHART = ROOT / "deploy/helm"
MANUAL = (ROOT / "docs/operations/kubernetes.md").read_text() + (ROOT / "docs/reference/helm.md").read_text()
TOOLS = ROOT / "target/external"
BIN = TOOLS / "kubernetes/bin"
HELMS = {"4": BIN / "helm", "3": TOOLS / "helm3/bin/helm"}
PROMETHEUS = TOOLS / "prometheus/bin/prometheus"

#: The repository of the servers' image. The tag `previous` has the previous release, `broken` exits at once, and any other is today's.
REPOSITORY = "registry.example.com/raftlock"


@dataclass
class Programs:
    #: Has the root directory of each image: `raftlock`, `broken`, `curl` and, if a selected scenario runs it, `previous`.
    images: str
    helm: str
    #: The command of each client's driver.
    clients: dict[str, list[str]] = field(default_factory=dict)
    #: The binary of `tests/processes`, if a selected scenario runs it.
    process_tests: str = ""
    #: The chart of the previous release, if a selected scenario installs it.
    previous_chart: str = ""

    @property
    def raftlock(self) -> Path:
        return Path(self.images, "raftlock/usr/local/bin/raftlock")


def build_images(directory: Path, servers: dict[str, Path]) -> None:
    """Copies the binaries, so that a build during the run does not change the servers under test."""
    for name, binary in {**servers, "broken": Path("/bin/false")}.items():
        build_image(directory / name, {"usr/local/bin/raftlock": binary})
    programs = ("sh", "curl", "cat", "grep", "mv", "sleep")
    build_image(directory / "curl", {f"usr/local/bin/{name}": Path(shutil.which(name) or name) for name in programs})
    (directory / "curl/bin").symlink_to("usr/local/bin")


def build_image(root: Path, programs: dict[str, Path]) -> None:
    """Like the Dockerfile: only the programs and their shared libraries."""
    libraries = {path[1:]: Path(path) for program in programs.values() for path in re.findall(r"/\S+", run("ldd", program))}
    for name, source in {**libraries, **programs}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, root / name)
    for name in ("etc", "proc", "dev", "tmp"):
        (root / name).mkdir()
    (root / "etc/nsswitch.conf").write_text("hosts: files dns\n")
    (root / "etc/resolv.conf").touch()
    (root / "etc/hosts").touch()
