"""FastAPI runs the two halves of a `yield` dependency on any of its pool threads, which then share a lock object."""

import pytest
from deployment import Deployment


@pytest.mark.parametrize("language", ["python-older-anyio", "python"])
def test_a_thread_that_was_denied_the_lock_releases_it_for_another_request(deployment: Deployment, language: str) -> None:
    host = deployment.start("a", language, "uvicorn fastapi_dependency:app --port={port}")
    admitted = deployment.post(host, "/rebuild")
    deployment.wait_for("a starts rebuild")

    # This occupies the thread that acquired the lock, so a second thread is denied, and later runs the teardown.
    deployment.post(host, "/export")
    deployment.wait_for("a starts export")
    assert deployment.post(host, "/rebuild").status() == 409

    deployment.let_finish("rebuild")
    assert admitted.status() == 200
    deployment.wait_for("a has torn down")

    assert not deployment.holders("rebuild")
    assert "a thread whose last acquire failed has released" in host.process.output()
    assert deployment.post(host, "/rebuild").status() == 200
