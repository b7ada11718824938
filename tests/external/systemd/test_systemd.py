"""The units in deploy/systemd."""

from pathlib import Path

import pytest
from raftlock_harness import RAFTLOCK, run


@pytest.mark.parametrize("directory", ["/usr/bin", "/usr/local/bin"], ids=["package", "tarball"])
def test_the_units_work_as_shipped(directory: str) -> None:
    run(Path(__file__).with_name("under-systemd"), directory, env={"RAFTLOCK_PROGRAM": str(RAFTLOCK)}, limit=500)
