"""A handler that saves a document under a lock: the FastAPI and Django examples, and the READMEs of Go, JavaScript and Java."""

import os
import signal
from dataclasses import dataclass

import pytest
from deployment import Deployment, Host
from raftlock_harness import run, until
from snippets import GUNICORN

SAVE, LOCK = "/documents/42/save", "document:42"
ONE_AFTER_THE_OTHER = ["a starts save", "a ends save", "b starts save", "b ends save"]


@dataclass(frozen=True)
class WebServer:
    language: str
    arguments: str
    #: What it prints when it starts to drain its requests, and its exit code afterward.
    draining: str
    exit_code: int

    def start(self, deployment: Deployment, name: str) -> Host:
        return deployment.start(name, self.language, self.arguments)


SERVERS = {
    "fastapi": WebServer("python", "uvicorn fastapi_service:app --port={port}", "Shutting down", -signal.SIGTERM),
    "django": WebServer("python", GUNICORN, "Handling signal: term", 0),
    "go": WebServer("go", "serve {port}", "draining", 0),
    "javascript": WebServer("javascript", "serve {port}", "draining", 0),
    "java": WebServer("java", "serve {port}", "draining", 143),
}


@pytest.fixture(params=SERVERS)
def server(request: pytest.FixtureRequest) -> WebServer:
    return SERVERS[request.param]


@pytest.fixture
def hosts(deployment: Deployment, server: WebServer) -> list[Host]:
    return [server.start(deployment, name) for name in "ab"]


def test_a_holder_whose_caller_times_out_keeps_the_lock_until_its_work_ends(deployment: Deployment, hosts: list[Host]) -> None:
    first = deployment.post(hosts[0], SAVE)
    deployment.wait_for("a starts save")
    first.time_out()

    second = deployment.post(hosts[1], SAVE)
    deployment.wait_for_waiters(LOCK, 1)
    deployment.let_finish("save")

    assert second.status() == 200
    assert deployment.events() == ONE_AFTER_THE_OTHER
    assert not deployment.holders(LOCK)


def test_contending_requests_take_turns_and_one_that_times_out_leaks_no_lock(deployment: Deployment, hosts: list[Host]) -> None:
    first = deployment.post(hosts[0], SAVE)
    deployment.wait_for("a starts save")

    impatient = deployment.post(hosts[1], SAVE)
    deployment.wait_for_waiters(LOCK, 1)
    impatient.time_out()

    deployment.let_finish("save")
    others = [deployment.post(host, SAVE) for host in hosts * 3]
    assert [request.status() for request in [first, *others]] == [200] * 7
    until("the lock is free", lambda: not deployment.holders(LOCK))

    # Only some servers cancel a handler whose caller has left, so the number of saves varies.
    events = deployment.events()
    assert [start.replace("starts", "ends") for start in events[::2]] == events[1::2]


def test_sigterm_lets_the_holder_finish_and_hand_over(deployment: Deployment, server: WebServer, hosts: list[Host]) -> None:
    first = deployment.post(hosts[0], SAVE)
    deployment.wait_for("a starts save")
    hosts[0].process.send_signal(signal.SIGTERM)
    hosts[0].wait_for_output(server.draining)

    second = deployment.post(hosts[1], SAVE)
    deployment.wait_for_waiters(LOCK, 1)
    deployment.let_finish("save")

    assert (first.status(), second.status()) == (200, 200)
    assert deployment.events() == ONE_AFTER_THE_OTHER
    assert hosts[0].process.wait() == server.exit_code


def test_no_handler_waits_indefinitely_for_a_stuck_lock(deployment: Deployment) -> None:
    """Covers all servers at once, so that their waits overlap."""
    run("raftlock", "lock", LOCK, "--ttl=10m", env=deployment.env)
    hosts = {name: server.start(deployment, name) for name, server in SERVERS.items()}
    requests = {name: deployment.post(host, SAVE) for name, host in hosts.items()}

    assert {name: request.status() for name, request in requests.items()} == dict.fromkeys(SERVERS, 409)
    assert deployment.events() == []


def test_a_gunicorn_worker_that_overruns_releases_its_lock(deployment: Deployment) -> None:
    host = SERVERS["django"].start(deployment, "a")
    request = deployment.post(host, SAVE)
    deployment.wait_for("a starts save")

    # This is what `--timeout` does. A real timeout would also abort a healthy worker on a busy machine.
    worker = deployment.holder_pid(LOCK)
    assert worker != host.process.pid and os.getpgid(worker) == host.process.pid
    os.kill(worker, signal.SIGABRT)
    assert request.status() == 500
    assert not deployment.holders(LOCK)

    deployment.let_finish("save")
    assert deployment.post(host, SAVE).status() == 200
