"""A new installation of the Debian package has a lock history, and an upgrade neither prompts nor changes the configuration.

Runs the real dpkg and the packages' own scripts, on overlays in a private mount namespace. Needs root and overlayfs.
"""

import tomllib
from pathlib import Path

import pytest
from netlab.programs import previous_source
from raftlock_harness import ROOT, Rig, run
from raftlock_harness.namespaces import ISOLATE

CONFIGURATION = "/etc/raftlock/raftlock.toml"

#: Whatever is installed afterward exists only in the mount namespace.
OVERLAYS = """
mount -t tmpfs none /run
for lower in /etc /usr /var; do
    mkdir -p /run/upper$lower /run/work$lower
    mount -t overlay -o lowerdir=$lower,upperdir=/run/upper$lower,workdir=/run/work$lower none $lower
done
# An option such as force-confold would hide a prompt.
rm -f /etc/dpkg/dpkg.cfg /etc/dpkg/dpkg.cfg.d/*
# The triggers of other packages, such as man-db, take seconds.
echo no-triggers > /etc/dpkg/dpkg.cfg.d/no-triggers
"""


@pytest.fixture(scope="module")
def packages(shared_rig: Rig) -> Path:
    """A directory with previous.deb and current.deb. Only their scripts and files matter, so the binary and lintian are stand-ins."""
    directory = shared_rig.dir / "packages"
    directory.mkdir()
    for name, output in {"raftlock": "", "lintian": "E: raftlock: malformed-contact Maintainer"}.items():
        (directory / name).write_text(f"#!/bin/sh\necho '{output}'\n")
        (directory / name).chmod(0o755)

    for version, (name, source) in enumerate({"previous": previous_source(), "current": ROOT}.items(), start=1):
        build = [source / "deploy/debian/build", "raftlock", version, f"{name}.deb"]
        run(*build, cwd=directory, env={"PATH": f"{directory}:/usr/bin:/bin"})
    return directory


def configuration_after(packages: Path, *commands: str) -> str:
    """Standard input is empty, so dpkg fails if it prompts."""
    script = [OVERLAYS, "{", "dpkg --purge raftlock", *commands, "} >&2", f"cat {CONFIGURATION}"]
    return run(*ISOLATE, "sh", "-ec", "\n".join(script), cwd=packages, env={"HOME": str(packages)})


def test_a_new_installation_has_a_history(packages: Path) -> None:
    assert tomllib.loads(configuration_after(packages, "dpkg -i current.deb"))["history"] == "256MiB"


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("dpkg -i previous.deb", "dpkg -i current.deb"),
        ("dpkg -i previous.deb", "dpkg -i current.deb; dpkg -i previous.deb"),
        ("dpkg -i previous.deb", "dpkg -i current.deb; dpkg --remove raftlock; dpkg -i current.deb"),
        ("mkdir /etc/raftlock", "dpkg -i current.deb"),
    ],
    ids=["upgrade", "downgrade", "reinstallation", "provisioned-first"],
)
def test_an_edited_configuration_is_kept_without_a_prompt(packages: Path, before: str, after: str) -> None:
    edited = 'history = "1GiB"'
    assert configuration_after(packages, before, f"echo '{edited}' > {CONFIGURATION}", after).strip() == edited


def test_the_unit_does_not_override_the_size_in_the_configuration() -> None:
    assert "history" not in (ROOT / "deploy/systemd/raftlock.service").read_text().lower()
