"""Runs redis-py's own lock tests, from its source archive, against the gateway."""

import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest
from raftlock_harness import Cluster, Rig, attempt
from redis_server import INSTALLED, url

FILES = ["tests/test_lock.py", "tests/test_asyncio/test_lock.py"]

#: The tests that must fail, in both files, and the source line at which each fails.
EXPECTED_FAILURES = {
    # Expects a 0.1 s lock to expire within 0.15 s, but a lease lasts at least a second.
    "test_context_manager_not_raise_on_release_lock_not_owned_error": "with pytest.raises(LockNotOwnedError):",
}


# The counts guard against a run that collects too few. Each asyncio test runs twice: on one connection, and on a pool.
@pytest.mark.parametrize(("selection", "count"), [("not timed", 113), pytest.param("timed", 15, marks=pytest.mark.performance)])
def test_redis_py_passes_its_own_lock_tests(selection: str, count: int, rig: Rig, cluster: Cluster) -> None:
    # Most of these tests acquire a lock without a TTL.
    gateway, report = url(rig.gateway(cluster, "--ttl-if-missing", "24h")), rig.dir / "report.xml"
    # The suite connects to both URLs, and their defaults are fixed ports.
    options = ["--redis-url", gateway, "--redis-mod-url", gateway, "--junitxml", str(report), "--tb=short", "-m", selection]
    command = [sys.executable, "-m", "pytest", "-p", "redis_py_plugin", "-p", "no:cacheprovider", *options, *FILES]
    run = attempt(*command, cwd=INSTALLED / "redis-py", env={"PYTHONPATH": str(Path(__file__).resolve().parent)}, limit=500)
    assert report.exists(), run.stdout + run.stderr

    cases = list(ElementTree.parse(report).iter("testcase"))
    surprises = {}
    for case in cases:
        name = case.attrib["name"]
        problems = [f"{child.tag}: {child.text}" for child in case if child.tag in ("failure", "error", "skipped")]
        expected = EXPECTED_FAILURES.get(name.partition("[")[0])
        if [expected is not None and expected in problem for problem in problems] != ([True] if expected else []):
            surprises[f"{case.attrib['classname']}.{name}"] = " ".join(problems) or "passed unexpectedly"
    assert len(cases) == count, run.stdout
    assert not surprises, "\n\n".join(f"{test}: {problem}" for test, problem in surprises.items())
