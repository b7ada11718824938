"""The Python code of the README runs as it stands there, from top to bottom."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import raftlock
from prometheus_client import REGISTRY
from raftlock_harness import ROOT, until

README = Path(__file__).parent.parent / "README.md"
BLOCKS: list[str] = re.findall(r"```python\n(.*?)```", README.read_text(), re.DOTALL)


async def save_async(document: int, token: int) -> None:
    assert document == 43 and token


def count_failures(kind: str) -> float | None:
    return REGISTRY.get_sample_value("lock_failures_total", {"failure": kind})


def test_the_code_of_the_readme(client: raftlock.Client) -> None:
    done: list[Any] = []
    names: dict[str, Any] = {
        "save_async": save_async,
        "send_report": lambda: done.append("report"),
        "sync": lambda: done.append("sync"),
        "jobs": lambda: "job" not in done,
        "run_next_job": lambda token: done.append("job"),
    }
    code = "\n".join(BLOCKS).replace("127.0.0.1:50051", ",".join(client._settings["endpoints"]))
    exec(compile(code, "README.md", "exec"), names)  # noqa: S102
    assert done == ["report", "sync", "job"] and names["ran_here"]
    names["test_a_lost_lock_is_reported"]()

    # The metrics can be registered only once, so this test also shows that they reveal a hung holder.
    with client.lock("hung"), raftlock.Client(client._settings["endpoints"], on_event=names["record"]) as observed:
        assert not observed.lock("hung").acquire(blocking=False)
        assert not observed.lock("hung", wait=1).acquire()
        until("the timeout is counted", lambda: count_failures("timeout") == 1)
        assert count_failures("busy") == 1


def test_each_handler_and_job_in_the_readmes_has_a_fault_test() -> None:
    """The fault tests belong to the full run. This makes the gate reject a snippet that has none."""
    coverage = ROOT / "tests/external/frameworks/test_snippet_coverage.py"
    subprocess.run([sys.executable, "-m", "pytest", "--quiet", coverage], check=True)


def test_the_readmes_fixture_isolates_each_test(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither the application's variables nor an earlier test's done marks affect a test."""
    [fixture] = [block for block in BLOCKS if "@pytest.fixture" in block]
    test = """
@pytest.mark.parametrize("run", [1, 2])
def test_a_job(endpoints, run):
    with raftlock.Client(endpoints) as client:
        assert client.once("job", lambda guard: None, keep=3600)
"""
    (tmp_path / "test_application.py").write_text(f"import raftlock\n{fixture}{test}")
    monkeypatch.setenv("RAFTLOCK_TLS", "missing")
    monkeypatch.setenv("RAFTLOCK_AUTH_TOKEN_FILE", "missing")
    monkeypatch.setenv("RAFTLOCK_AUTH_TOKEN", "not\na token")

    subprocess.run([sys.executable, "-m", "pytest", "--quiet"], cwd=tmp_path, check=True)
