from collections.abc import Iterator

import pytest
from raftlock_harness import ROOT


@pytest.fixture(scope="session", autouse=True)
def prometheus_in_path() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setenv("PATH", str(ROOT / "target/external/promtool/usr/bin"), prepend=":")
        yield
