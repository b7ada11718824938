"""The first crontab of docs/guides/cron-jobs.md, on three hosts under Debian's cron. Takes up to four minutes, and needs root."""

import json
import os
import re
import signal
import ssl
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path

import pytest
from raftlock_harness import ROOT, WAIT_SECONDS, Cluster, Rig, run, until
from raftlock_harness.namespaces import private_loopback

MINUTE = 60

#: The hosts share the test's network. If the test dies, so does `unshare`, and with it every process of the host.
NEW_HOST = ("setpriv", "--pdeathsig=KILL", "unshare", "--mount", "--pid", "--uts", "--kill-child", "--mount-proc")


class Host:
    """One cron daemon. `cron-host` describes the files in `shared`."""

    def __init__(self, rig: Rig, name: str, shared: Path) -> None:
        self.name, self._shared = name, shared
        self._process = rig.start(name, *NEW_HOST, Path(__file__).with_name("cron-host"), name, "crontab", "certs/cron", shared)
        self._process.wait_until(f"cron runs on {name}", Path(f"/proc/{self._process.pid}/root/run/crond.pid").exists)

    def finish_job(self, code: int) -> None:
        (self._shared / f"{self.name}.exit").write_text(str(code))

    def exit_codes(self) -> list[int]:
        return [int(code) for code in (self._shared / f"{self.name}.exits").read_text().split()]

    def output(self) -> str:
        return (self._shared / f"{self.name}.output").read_text()

    @contextmanager
    def cron_frozen(self) -> Iterator[None]:
        parent = self._process.pid
        cron = int(Path(f"/proc/{parent}/task/{parent}/children").read_text())
        os.kill(cron, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(cron, signal.SIGCONT)


class Fleet:
    """Three hosts with the same crontab. `first_minute` is the Unix time of their first trigger."""

    def __init__(self, rig: Rig, cluster: Cluster) -> None:
        self._client = {"RAFTLOCK_ENDPOINTS": cluster.endpoints, "RAFTLOCK_TLS": str(rig.dir / "certs/cron")}
        (rig.dir / "crontab").write_text(crontab(cluster))
        self._shared = rig.dir / "shared"
        self._shared.mkdir()
        self._shared.chmod(0o777)
        for record in ("started", "succeeded"):
            (self._shared / record).touch()
            (self._shared / record).chmod(0o666)

        until("all hosts can start within the same minute", lambda: time.time() % MINUTE < 40)
        self.first_minute = (int(time.time()) // MINUTE + 1) * MINUTE
        self.hosts = {name: Host(rig, name, self._shared) for name in ("a", "b", "c")}
        assert time.time() < self.first_minute, "the hosts took over 20 s to start"

    def runs(self, record: str) -> list[tuple[int, str]]:
        """The runs that have `started` or `succeeded`, each with its host. The first scheduled minute is 0."""
        lines = (line.split(" ") for line in (self._shared / record).read_text().splitlines())
        return [(int(datetime.fromisoformat(when).timestamp() - self.first_minute) // MINUTE, host) for when, host in lines]

    def wait_for_run(self, number: int, waiters: int) -> Host:
        """Waits until the job has started `number` times, and the other hosts are queued. Returns the host that runs it."""
        until(f"run {number} starts", lambda: len(self.runs("started")) >= number, limit=MINUTE + WAIT_SECONDS)
        until(f"{waiters} hosts wait", lambda: self._queue_length() == waiters)
        return self.hosts[self.runs("started")[number - 1][1]]

    def wait_for_exits(self, count: int) -> None:
        """Waits until `once` has exited `count` times over all hosts. Fails if the job starts again instead."""

        def have_exited() -> bool:
            assert self.runs("started")[-1] == expected, "the job ran again"
            return sum(len(host.exit_codes()) for host in self.hosts.values()) == count

        expected = self.runs("started")[-1]
        until(f"`once` has exited {count} times", have_exited)

    def output(self) -> dict[str, str]:
        return {name: host.output() for name, host in self.hosts.items()}

    def _queue_length(self) -> int:
        return int(json.loads(run("raftlock", "get", "report", "--json", env=self._client))["queue_length"])


@pytest.fixture
def cluster(rig: Rig) -> Iterator[Cluster]:
    """Three servers with mTLS, because the crontab sets RAFTLOCK_TLS."""
    run("raftlock", "cert", "certs", "--cluster-name=prod", "--node=n1,n2,n3", "--also=127.0.0.1", cwd=rig.dir)
    run("raftlock", "cert", "certs", "--cluster-name=prod", "--client=cron", cwd=rig.dir)
    tls = ssl.create_default_context(cafile=rig.dir / "certs/ca.crt")
    tls.load_cert_chain(rig.dir / "certs/n1/tls.crt", rig.dir / "certs/n1/tls.key")

    with private_loopback():
        ports = {name: [rig.port() for _ in range(3)] for name in ("n1", "n2", "n3")}
        seeds = ",".join(f"127.0.0.1:{peer_port}" for _, peer_port, _ in ports.values())
        options = ["--cluster-name=prod", f"--seeds={seeds}", "--bootstrap-expect=3"]
        servers = Cluster(rig.server(*options, f"--tls=certs/{name}", name=name, ports=ports[name], tls=tls) for name in ports)
        servers.wait_for_voters()
        yield servers


def test_a_job_succeeds_once_a_minute_through_a_failure_a_leader_crash_and_a_late_trigger(rig: Rig, cluster: Cluster) -> None:
    fleet = Fleet(rig, cluster)

    # Minute 0: the job fails on its first host.
    failing = fleet.wait_for_run(1, waiters=2)
    failing.finish_job(3)
    until("the failed run has exited", failing.exit_codes)
    fleet.wait_for_run(2, waiters=1).finish_job(0)
    fleet.wait_for_exits(3)

    # Minute 1: the leader crashes during the run.
    running = fleet.wait_for_run(3, waiters=2)
    leader = cluster.leader()
    leader.process.kill()
    Cluster(server for server in cluster if server is not leader).leader()
    running.finish_job(0)
    fleet.wait_for_exits(6)

    # Minute 2: one host's trigger comes long after the run, so that only the done mark can stop it.
    earlier_output = fleet.output()
    with fleet.hosts["c"].cron_frozen():
        fleet.wait_for_run(4, waiters=1).finish_job(0)
        fleet.wait_for_exits(8)
        until("the trigger is 15 s late", lambda: time.time() >= fleet.first_minute + 2 * MINUTE + 15)
    fleet.wait_for_exits(9)

    assert [minute for minute, _ in fleet.runs("succeeded")] == [0, 1, 2]
    assert fleet.runs("started") == [(0, failing.name), *fleet.runs("succeeded")]
    for host in fleet.hosts.values():
        assert host.exit_codes() == [3 if host is failing else 0, 0, 0], host.output()
    assert fleet.output() == earlier_output, "cron would send mail in a minute without a fault"


def crontab(cluster: Cluster) -> str:
    """The guide's first example, with this cluster's addresses, and scheduled every minute."""
    example = (ROOT / "docs/guides/cron-jobs.md").read_text().split("```")[1].removeprefix("sh\n")
    example, addresses = re.subn(r"(?m)^RAFTLOCK_ENDPOINTS=.*", f"RAFTLOCK_ENDPOINTS={cluster.endpoints}", example)
    assert addresses == 1 and example.count("0 2 * * *") == 2, example
    return example.replace("0 2 * * *", "* * * * *")
