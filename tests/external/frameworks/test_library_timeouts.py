"""Some libraries cancel the current task for their own timeouts, and never call `uncancel`. That must not look like a request to stop."""

import pytest
from deployment import Deployment, Host
from raftlock_harness import ROOT, run

#: The functions of apps/library_timeouts.py that call a real library.
AIOHTTP_AND_HTTPX = ["aiohttp_headers", "aiohttp_body", "httpx_connect", "httpx_headers", "httpx_success"]

#: The newest aiohttp and anyio call `uncancel` themselves. A second call would undo a real cancellation.
real_libraries = pytest.mark.parametrize(
    ("versions", "call"),
    [("newest", "grpclib_response"), *((versions, call) for versions in ["older", "newest"] for call in AIOHTTP_AND_HTTPX)],
)


def start(deployment: Deployment, name: str, arguments: str, versions: str = "newest") -> Host:
    if versions == "older":
        # `python -m` searches the working directory first.
        for package in (ROOT / "target/external/older-http").iterdir():
            link = deployment.rig.dir / package.name
            if not link.exists():
                link.symlink_to(package)

    host = deployment.start(name, "python", f"library_timeouts {arguments}")
    host.wait_for_output("anyio")
    assert ("aiohttp 3.9.5 anyio 3.6.2" in host.process.output()) == (versions == "older")
    return host


def finish(host: Host) -> str:
    """Waits for a successful exit, and returns the output."""
    assert host.process.wait() == 0, host.process.output()
    return host.process.output()


def revoke_first_term(deployment: Deployment) -> None:
    deployment.wait_for("a starts term")
    run("raftlock", "revoke", "--now", "leader", env=deployment.env)


@real_libraries
def test_a_completed_job_runs_once(deployment: Deployment, versions: str, call: str) -> None:
    for name in "a", "b":
        finish(start(deployment, name, f"once {call}", versions))
    assert deployment.events() == ["a completes", "a returns", "b returns"]


@real_libraries
def test_a_leader_rejoins_after_a_loss(deployment: Deployment, versions: str, call: str) -> None:
    host = start(deployment, "a", f"lead {call}", versions)
    revoke_first_term(deployment)
    finish(host)
    assert deployment.events() == ["a leads", "a starts term", "a leads", "a returns"]


@real_libraries
def test_a_job_that_swallows_a_real_cancellation_is_not_marked_done(deployment: Deployment, versions: str, call: str) -> None:
    finish(start(deployment, "a", f"cancel_around_timeout {call}", versions))

    # If its timeout coincides with a cancellation, the newest aiohttp undoes both, so the job completes without seeing either.
    is_undone = (versions, call) == ("newest", "aiohttp_headers")
    assert deployment.events() == ["a stops"] * 3 + ["a completes with_the_timeout" if is_undone else "a stops"]


@pytest.mark.parametrize("versions", ["older", "newest"])
def test_a_real_cancellation_counts_at_every_step_of_a_request(deployment: Deployment, versions: str) -> None:
    """While it connects, the older anyio catches real cancellations as well as its own."""
    finish(start(deployment, "a", "cancel_everywhere httpx_success", versions))
    assert set(deployment.events()) == {"a stops"}


@pytest.mark.parametrize("call", ["aiohttp_headers", "httpx_headers"])
def test_nested_jobs_undo_a_timeout_only_once(deployment: Deployment, call: str) -> None:
    finish(start(deployment, "a", f"cancel_nested_job {call}", "older"))
    assert deployment.events() == ["a stops"]


def test_a_cancel_scope_around_the_job_is_a_real_cancellation(deployment: Deployment) -> None:
    finish(start(deployment, "a", "cancel_callers_scope httpx_headers", "older"))
    assert deployment.events() == ["a runs again"]


def test_an_unknown_library_repeats_the_job_with_a_warning(deployment: Deployment) -> None:
    for name in "a", "b":
        assert "asyncio.create_task" in finish(start(deployment, name, "once unknown_library"))
    assert deployment.events() == ["a completes", "b completes"]


def test_an_unknown_library_ends_a_candidacy_with_a_warning(deployment: Deployment) -> None:
    host = start(deployment, "a", "lead unknown_library")
    revoke_first_term(deployment)
    assert "asyncio.create_task" in finish(host)
    assert deployment.events() == ["a leads", "a starts term"]


def test_the_remedy_in_the_warning_works(deployment: Deployment) -> None:
    assert "asyncio.create_task" not in finish(start(deployment, "a", "once unknown_library_in_task"))
    assert deployment.events() == ["a completes", "a returns"]
