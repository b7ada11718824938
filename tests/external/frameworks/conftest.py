from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from tempfile import mkdtemp

import pytest
from deployment import Deployment, SideBySide
from projects import Command, build
from raftlock_harness import ROOT, Rig


@pytest.fixture(scope="session")
def built(shared_rig: Rig) -> Callable[[str], Command]:
    return cache(lambda language: build(language, Path(mkdtemp(dir=shared_rig.dir))))


@pytest.fixture
def deployment(rig: Rig, built: Callable[[str], Command]) -> Iterator[Deployment]:
    """Each test has its own server, because the examples have fixed lock names, and leave done marks."""
    with ExitStack() as cleanup:
        yield Deployment(rig, built, cleanup)


@pytest.fixture
def side_by_side(built: Callable[[str], Command]) -> SideBySide:
    return SideBySide(built)


@pytest.fixture
def broker(deployment: Deployment) -> str:
    """Starts Redis for the deployment's Celery workers, and returns its URL."""
    port = deployment.rig.port()
    redis = deployment.rig.start("redis", ROOT / "target/external/redis/bin/redis-server", "--bind", "127.0.0.1", "--port", port)
    redis.wait_until("Redis listens", lambda: "Ready to accept connections" in redis.output())

    url = f"redis://127.0.0.1:{port}"
    deployment.env["CELERY_BROKER_URL"] = url
    return url
