"""A job shares the task-scoped SQLAlchemy session of the FastAPI request that runs it."""

import json

import pytest
from deployment import Deployment


@pytest.mark.parametrize("method", ["once", "every", "lead"])
def test_the_request_commits_the_jobs_writes_and_returns_its_connection(deployment: Deployment, method: str) -> None:
    host = deployment.start("a", "python", "uvicorn fastapi_sqlalchemy:app --port={port}")

    # More requests than the pool has connections.
    for order in (1, 2, 3):
        status, body = deployment.post(host, f"/orders/{order}/{method}").response()
        assert (status, json.loads(body)) == (200, {"orders": order, "connections_in_use": 0})
