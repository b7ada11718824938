"""Load this with `-p raftlock_harness.pytest_plugin`. A skipped test fails, and a failed test shows the logs of its processes."""

import signal
from collections.abc import Generator, Iterator

import pytest

from .rig import Rig


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "performance: asserts a bound in real time; runs only with `-m performance`, on an idle machine")
    config.option.markexpr = config.option.markexpr or "not performance"
    # Lets the fixtures kill their processes.
    signal.signal(signal.SIGTERM, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.skipped:
        report.outcome, report.longrepr = "failed", f"a test must not skip: {report.longrepr}"
    if report.failed:
        report.sections += [("process logs", rig.log_tails()) for rig in Rig.active]
    return report


@pytest.fixture
def rig() -> Iterator[Rig]:
    with Rig() as rig:
        yield rig


@pytest.fixture(scope="session")
def shared_rig() -> Iterator[Rig]:
    """For the servers that several tests share."""
    with Rig() as rig:
        yield rig
