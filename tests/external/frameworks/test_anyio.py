"""anyio's cancellation shields protect the work of a FastAPI job, and the lock stays held until that work has ended."""

import pytest
from deployment import Deployment


@pytest.mark.parametrize("method", ["once", "every", "lead"])
@pytest.mark.parametrize("language", ["python-older-anyio", "python"])
def test_a_job_that_overruns_keeps_its_lock_for_its_thread_and_cleanup(deployment: Deployment, language: str, method: str) -> None:
    host = deployment.start("a", language, "uvicorn fastapi_deadline:app --port={port}")
    job = deployment.post(host, f"/jobs/{method}")
    deployment.wait_for("a starts thread")

    rival = deployment.rig.start("b", "raftlock", "run", "job", "--", "sh", "-c", "echo b runs >> events", env=deployment.env)
    deployment.wait_for_waiters("job", 1)
    assert deployment.post(host, "/expire-deadline").status() == 200
    assert len(deployment.waiters("job")) == 1, "the next host acquired the lock while the thread was running"

    deployment.let_finish("thread")
    deployment.wait_for("a starts cleanup")
    deployment.let_finish("cleanup")

    assert (job.status(), rival.wait()) == (504, 0)
    assert deployment.events() == ["a starts thread", "a ends thread", "a starts cleanup", "a ends cleanup", "b runs"]
