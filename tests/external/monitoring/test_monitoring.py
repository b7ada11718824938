"""Prometheus accepts our metrics, configuration and alert rules, and scrapes the cluster of the security tutorial."""

import json
import re
import ssl
import tempfile
from pathlib import Path

from raftlock_harness import PATIENT_ELECTIONS, ROOT, Rig, attempt, run, until
from raftlock_harness.namespaces import private_loopback

DEPLOY = ROOT / "deploy"

#: Of each server. The tutorial scrapes every 5 s.
SCRAPES = 5


def test_the_configuration_is_valid() -> None:
    run("promtool", "check", "config", DEPLOY / "prometheus/prometheus.yml")


def test_every_alert_is_tested_and_documented() -> None:
    run("promtool", "test", "rules", DEPLOY / "prometheus/alerts_test.yml")
    alerts = set(re.findall(r" alert: (\w+)", (DEPLOY / "prometheus/alerts.yml").read_text()))
    assert alerts
    for file in (DEPLOY / "prometheus/alerts_test.yml", ROOT / "docs/operations/monitoring.md"):
        assert alerts <= set(re.findall(r"\w+", file.read_text())), file


def test_a_server_with_the_systemd_configuration_has_valid_metrics(rig: Rig) -> None:
    run("raftlock", "cert", rig.dir / "certs", "--cluster-name", "prod", "--node", "n1")
    settings, count = re.subn(r".*single server, delete the next two lines.*\n.*\n.*\n", "", (DEPLOY / "systemd/raftlock.toml").read_text())
    assert count == 1
    (rig.dir / "raftlock.toml").write_text(settings)
    server = rig.server("--config=raftlock.toml", "--tls=certs/n1", tls=ssl.create_default_context(cafile=rig.dir / "certs/ca.crt"))
    server.wait_until_ready()
    status, metrics = server.request(server.http_port, "/metrics")
    assert status == 200 and "raftlock_ready 1" in metrics
    run("promtool", "check", "metrics", stdin=metrics)
    until("the server has a history file", lambda: list(rig.dir.glob("n1-*/history.db")))


def test_the_check_for_stuck_locks(rig: Rig) -> None:
    [check] = re.findall(r"(?m)^raftlock list .* jq .*", (ROOT / "docs/operations/monitoring.md").read_text())
    env = {"RAFTLOCK_ENDPOINTS": rig.cluster(*PATIENT_ELECTIONS).endpoints}

    def passes(limit_ms: int, endpoints: str = env["RAFTLOCK_ENDPOINTS"]) -> bool:
        return attempt("sh", "-c", check.replace("60000", str(limit_ms)), env={"RAFTLOCK_ENDPOINTS": endpoints}).returncode == 0

    run("raftlock", "lock", "leader", "--ttl=1h", env=env)
    run("raftlock", "once", "payment:done", "--keep=1h", "--", "true", env=env)
    assert passes(0)
    run("raftlock", "lock", "payment:1", "--ttl=1h", env=env)
    assert passes(60000)
    until("the hold is too long", lambda: not passes(1000))
    assert not passes(60000, endpoints="invalid:port"), "the check must fail when raftlock prints nothing"


def test_the_check_for_a_job_that_has_not_succeeded(rig: Rig) -> None:
    [check] = re.findall(r"(?m)^raftlock history .* jq .*", (ROOT / "docs/guides/cron-jobs.md").read_text())
    env = {"RAFTLOCK_ENDPOINTS": rig.cluster(*PATIENT_ELECTIONS, "--history=16MiB").endpoints}

    def passes(window: str = "26h", endpoints: str = env["RAFTLOCK_ENDPOINTS"]) -> bool:
        return attempt("sh", "-c", check.replace("26h", window), env={"RAFTLOCK_ENDPOINTS": endpoints}).returncode == 0

    assert not passes()
    assert attempt("raftlock", "once", "report", "--every=1d", "--", "false", env=env).returncode == 1
    until("the failed run is recorded", lambda: "released" in attempt("raftlock", "history", "report", env=env).stdout)
    assert not passes()
    run("raftlock", "once", "report", "--every=1d", "--", "true", env=env)
    until("the success is recorded", passes)
    until("the success is too old", lambda: not passes("1s"))
    assert not passes(endpoints="invalid:port"), "the check must fail when raftlock prints nothing"


def query(expression: str) -> float | None:
    done = attempt("promtool", "query", "instant", "--format=json", "http://127.0.0.1:15090", expression)
    return next((float(sample["value"][1]) for sample in json.loads(done.stdout or "[]")), None)


def test_the_secure_cluster_tutorial(rig: Rig) -> None:
    """Runs the commands as printed. They use fixed ports, and need a data directory that is not in memory."""
    *start, stop = re.findall(r"(?ms)^```sh\n(.*?)^```", (ROOT / "docs/operations/secure-cluster.md").read_text())
    with private_loopback(), tempfile.TemporaryDirectory(dir=ROOT / "target") as directory:
        script = ["set -euo pipefail", f"cd '{directory}'", *start, "until [ -e stop ]; do sleep 0.1; done", stop, "wait"]
        # When the shell exits, the kernel kills everything in its PID namespace.
        shell = rig.start("tutorial", "unshare", "--pid", "--kill-child", "--mount-proc", "bash", "-c", "\n".join(script))
        shell.wait_until("Prometheus shows three ready servers", lambda: query("sum(raftlock_ready)") == 3)
        for line in (
            "Lock acquired: payment:42",
            "the lock is mine",
            'reports does not have permission to lock "payment:43"',
            'reports does not have permission to unlock "payment:42"',
            "exit code 77",
            "leader",
        ):
            assert line in shell.output()
        shell.wait_until("each server is scraped several times", lambda: (query("min(count_over_time(up[1h]))") or 0) >= SCRAPES)
        assert query("min(min_over_time(up[1h]))") == 1, "a scrape failed"
        history = ["raftlock", "history", "report:daily", "--endpoints=127.0.0.1:15101", f"--tls={directory}/certs/oncall"]
        shell.wait_until("the history has the released lock", lambda: "released" in run(*history))
        Path(directory, "stop").touch()
        assert shell.wait() == 0
