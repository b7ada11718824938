"""Each alert on hangs fires for its hang, and none fires for healthy clients.

One Prometheus evaluates the shipped rules 60 times faster than in production. Each scenario has its own cluster, which is a Prometheus
job, and all scenarios run concurrently.
"""

import json
import re
import shutil
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest
from raftlock_harness import PATIENT_ELECTIONS, RAFTLOCK, ROOT, WAIT_SECONDS, Cluster, Process, Rig, run, until

ALERTS = "RaftLockWaitsTimingOut|RaftLockJobOverrunning|RaftLockJobFailed"

#: The shell script of each scenario. `sleep infinity` is the hang, and 12 s is the shortest period of `once`.
SCENARIOS = {
    "hung-lock": """
        raftlock run checkout -- sh -c 'touch held; sleep infinity' &
        until [ -e held ]; do sleep 0.1; done
        while :; do raftlock run checkout --wait 1s -- true; done
    """,
    # The other hosts skip, so the lock has no waiters.
    "hung-job": """
        raftlock once sync --every 12s -- sh -c 'touch running; sleep infinity' &
        until [ -e running ]; do sleep 0.1; done
        while :; do raftlock once sync --every 12s --wait 0 -- sleep infinity; sleep 12; done
    """,
    "terminated-job": """
        raftlock once report --every 1d --max-hold 1s -- sleep infinity
    """,
    "healthy": """
        for host in a b c; do
            "$PYTHON" lead.py &
            raftlock elect elected -- sleep infinity &
            while :; do raftlock run contended --wait 1m -- sleep 0.5; done &
        done
        while :; do
            for host in a b c; do raftlock once cleanup --every 12s --wait 1m -- sh -c 'sleep 3; echo cleaned up' & done
            sleep 12
        done
    """,
}

LEAD = """
import time
import raftlock

def work(guard):
    while True:
        guard.check()
        time.sleep(0.5)

raftlock.Client().lock("led", ttl=10).lead(work)
"""


@dataclass(frozen=True)
class Lab:
    prometheus: Process
    address: str
    clusters: dict[str, Cluster]
    scripts: dict[str, Process]

    def get(self, path: str, **parameters: str) -> Any:
        with urlopen(f"http://{self.address}/api/v1/{path}?{urlencode(parameters)}", timeout=WAIT_SECONDS) as response:
            return json.load(response)["data"]

    def query(self, expression: str) -> Any:
        return self.get("query", query=expression)["result"]

    def wait_for(self, expression: str) -> None:
        self.prometheus.wait_until(f"`{expression}` has a result", lambda: self.query(expression))

    def wait_for_alert(self, scenario: str, alert: str) -> None:
        """Also checks that neither of the other two alerts has been pending."""
        self.wait_for(f'count_over_time(ALERTS{{job="{scenario}", alertname="{alert}", alertstate="firing"}}[1h])')
        assert self.alerts_so_far(scenario) == {alert}

    def alerts_so_far(self, scenario: str) -> set[str]:
        """Includes alerts that were only pending."""
        series = self.query(f'count_over_time(ALERTS{{job="{scenario}", alertname=~"{ALERTS}"}}[1h])')
        return {one["metric"]["alertname"] for one in series}

    def advice(self, alert: str) -> list[str]:
        """The commands or log messages that the alert's summary quotes."""
        [rule] = (rule for rule in self.get("rules")["groups"][0]["rules"] if rule["name"] == alert)
        return re.findall(r"`(.*?)`", rule["annotations"]["summary"])

    def run(self, scenario: str, command: str) -> str:
        return run(*command.split(), env={"RAFTLOCK_ENDPOINTS": self.clusters[scenario].endpoints})


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with Rig() as rig:
        package = shutil.copytree(ROOT / "client/python/raftlock", rig.dir / "raftlock", ignore=shutil.ignore_patterns("*.so"))
        (package / "_raftlock.abi3.so").symlink_to(RAFTLOCK.with_name("lib_raftlock.so"))
        (rig.dir / "lead.py").write_text(LEAD)

        clusters = {name: rig.cluster(*PATIENT_ELECTIONS, "--history=16MiB") for name in SCENARIOS}
        address = f"127.0.0.1:{rig.port()}"
        lab = Lab(start_prometheus(rig, address, clusters), address, clusters, scripts={})
        # Prometheus sees an increase only if it has scraped the counter before.
        lab.wait_for(f"count(raftlock_job_failures_total) == {sum(map(len, clusters.values()))}")

        for name, script in SCENARIOS.items():
            env = {"RAFTLOCK_ENDPOINTS": clusters[name].endpoints, "PYTHON": sys.executable}
            # When the shell is killed, the kernel kills everything in its PID namespace.
            lab.scripts[name] = rig.start(name, "unshare", "--pid", "--kill-child", "--mount-proc", "bash", "-c", script, env=env)
        yield lab


def start_prometheus(rig: Rig, address: str, clusters: dict[str, Cluster]) -> Process:
    """Turns the minutes in the rules into seconds, and shortens the interval of 15 s to match."""
    rules = (ROOT / "deploy/prometheus/alerts.yml").read_text()
    (rig.dir / "alerts.yml").write_text(re.sub(r"(\[|for: )(\d+)m\b", r"\1\2s", rules))

    targets = {name: [f"{server.host}:{server.http_port}" for server in cluster] for name, cluster in clusters.items()}
    config = {
        "global": {"scrape_interval": "250ms", "evaluation_interval": "250ms"},
        "rule_files": ["alerts.yml"],
        "scrape_configs": [{"job_name": name, "static_configs": [{"targets": targets[name]}]} for name in clusters],
    }
    (rig.dir / "prometheus.yml").write_text(json.dumps(config))
    return rig.start(
        "prometheus", "prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={address}"
    )


def test_a_hung_holder_whose_callers_time_out(lab: Lab) -> None:
    lab.wait_for_alert("hung-lock", "RaftLockWaitsTimingOut")

    with_waiters, held = lab.advice("RaftLockWaitsTimingOut")
    until("the lock is listed with a waiter", lambda: "checkout" in lab.run("hung-lock", with_waiters))
    assert "checkout" in lab.run("hung-lock", held)


def test_a_hung_job_is_named_freed_and_explained_in_three_commands(lab: Lab) -> None:
    lab.wait_for_alert("hung-job", "RaftLockJobOverrunning")

    [message] = lab.advice("RaftLockJobOverrunning")
    server = lab.clusters["hung-job"][0].process
    # The alert fires sooner here than in real time.
    name, token = server.wait_until("the job is logged", lambda: re.search(f'{message} name="(.*)" token=(\\d+)', server.output())).groups()
    assert name == "sync"

    lab.run("hung-job", f"raftlock revoke {name} --token {token}")
    until("the history shows the hung run", lambda: "revoked" in lab.run("hung-job", "raftlock history sync"))
    lab.wait_for('absent(ALERTS{job="hung-job", alertname="RaftLockJobOverrunning"})')


def test_a_hung_job_that_its_time_limit_terminates(lab: Lab) -> None:
    lab.wait_for_alert("terminated-job", "RaftLockJobFailed")

    [message] = lab.advice("RaftLockJobFailed")
    logs = "".join(server.process.output() for server in lab.clusters["terminated-job"])
    [line] = (line for line in logs.splitlines() if message in line)
    assert "report" in line


def test_elections_a_job_on_three_hosts_and_contention_fire_nothing(lab: Lab) -> None:
    script = lab.scripts["healthy"]
    # Three runs span two periods, which is longer than any of the alerts takes to fire.
    script.wait_until("the job has run three times", lambda: script.output().count("cleaned up") >= 3)
    lab.wait_for('sum(raftlock_waits_total{job="healthy", end="done"}) >= 6')
    lab.wait_for('sum(raftlock_waits_total{job="healthy", end="granted"}) >= 10')
    waiters = {row.split()[0]: row.split()[1] for row in lab.run("healthy", "raftlock list --waiting").splitlines()}
    assert (waiters["led"], waiters["elected"]) == ("2", "2")

    assert lab.alerts_so_far("healthy") == set()


def test_the_grafana_panels_on_hangs_have_data(lab: Lab) -> None:
    panels = json.loads((ROOT / "deploy/grafana/raftlock.json").read_text())["panels"]
    expressions = [target["expr"] for panel in panels for target in panel["targets"]]
    scenarios = {
        "raftlock_waits_total": "hung-lock",
        "raftlock_jobs_overrunning": "hung-job",
        "raftlock_job_failures_total": "terminated-job",
    }
    for metric, scenario in scenarios.items():
        [expression] = (expression for expression in expressions if metric in expression)
        panel = expression.replace("$job", scenario).replace("$__rate_interval", "5s")
        lab.wait_for(f"max_over_time(({panel})[5m:1s]) > 0")
