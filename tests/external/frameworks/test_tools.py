"""`raftlock run` and `once` over the tools of real scripts, which leave helpers and tasks behind."""

import signal
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.request import urlopen

import pytest
from deployment import Deployment
from raftlock_harness import ROOT, WAIT_SECONDS, Process, Rig, attempt, run, until

ONCE = "once job --every=1d"
COMMANDS = pytest.mark.parametrize("command", ["run job", ONCE], ids=["run", "once"])

NOTICE = "until its background tasks exit"

#: Makes the command that follows the first process of a container.
CONTAINER = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")

#: Scripts that exit immediately, and leave the steps `a` and `b` running.
TASKS = {
    "timeout": "timeout 1h sh step a & timeout 1h sh step b &",
    "xargs": "echo a b | xargs -n 1 -P 2 sh step &",
    "make": "printf 'all: a b\\na b:\\n\\tsh step $@\\n' > Makefile; make -s -j 2 &",
    "job-control": "bash -c 'set -m; sh step a & sh step b &'",
}


@dataclass(frozen=True)
class Helper:
    """Shell commands that start a tool's background process, check that it works, and stop it."""

    start: str
    check: str
    stop: str


def git_credential_cache(rig: Rig) -> Helper:
    cache = f"git credential-cache --socket {rig.dir}/git.socket"
    ask = "printf 'protocol=https\\nhost=git.invalid\\n%b'"
    return Helper(f"{ask} 'username=ann\\npassword=x\\n' | {cache} store", f"{ask} '' | {cache} get | grep ann", f"{cache} exit")


def ssh_control_master(rig: Rig) -> Helper:
    """The master process is a daemon, but its connection to the jump host is not."""
    port = rig.port()
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", rig.dir / "key")
    (rig.dir / "sshd_config").write_text(
        f"ListenAddress 127.0.0.1:{port}\nHostKey {rig.dir}/key\nAuthorizedKeysFile {rig.dir}/key.pub\nStrictModes no\nPidFile none\n"
    )
    (rig.dir / "ssh_config").write_text(
        f"Host target\n ProxyJump jump\n ControlMaster auto\n ControlPersist 10m\n ControlPath {rig.dir}/ssh.socket\n"
        f"Host *\n HostName 127.0.0.1\n Port {port}\n IdentityFile {rig.dir}/key\n BatchMode yes\n LogLevel ERROR\n"
        " StrictHostKeyChecking no\n UserKnownHostsFile /dev/null\n"
    )

    # sshd needs its own user and directory, which exist only in its mount namespace.
    (rig.dir / "passwd").write_text(f"root:x:0:0::{rig.dir}:/bin/sh\nsshd:x:65534:65534::/run/sshd:/bin/false\n")
    prepare = 'mount --bind passwd /etc/passwd && mount -t tmpfs none /run && mkdir /run/sshd && exec "$@"'
    sshd = [ROOT / "target/external/sshd/usr/sbin/sshd", "-D", "-e", "-f", rig.dir / "sshd_config"]
    server = rig.start("sshd", "unshare", "--mount", "sh", "-c", prepare, "-", *sshd)
    server.wait_until("sshd listens", lambda: "Server listening" in server.output())

    ssh = f"ssh -F {rig.dir}/ssh_config"
    return Helper(f"{ssh} target true", f"{ssh} -O check target", f"{ssh} -O exit target")


@pytest.fixture(params=[git_credential_cache, ssh_control_master])
def helper(request: pytest.FixtureRequest, rig: Rig) -> Iterator[Helper]:
    helper: Helper = request.param(rig)
    yield helper
    attempt("sh", "-c", helper.stop)


@pytest.fixture(autouse=True)
def step(rig: Rig) -> None:
    """`sh step NAME` is a step of the deployment. It also ends when the test's directory is deleted."""
    script = 'echo "starts $1" >> events; while [ -e step ] && [ ! -e "finish-$1" ]; do sleep 0.05; done; echo "ends $1" >> events'
    (rig.dir / "step").write_text(script)


def start(deployment: Deployment, command: str, script: str, wrap: tuple[str, ...] = ()) -> Process:
    return deployment.rig.start("host", *wrap, "raftlock", *command.split(), "--", "sh", "-c", script, env=deployment.env)


def wait_for_notice(host: Process) -> None:
    host.wait_until("it waits for the background tasks", lambda: NOTICE in host.output())


def is_done(deployment: Deployment) -> bool:
    return any(holder["done"] for holder in deployment.holders("job"))


def test_a_job_that_leaves_an_idle_helper_runs_once_on_three_hosts(deployment: Deployment, helper: Helper) -> None:
    script = f"{helper.start} && echo ran >> events"
    first = start(deployment, ONCE, script)
    wait_for_notice(first)
    others = [start(deployment, ONCE, script) for _ in range(2)]
    deployment.wait_for_waiters("job", 2)

    run("sh", "-c", helper.stop)

    assert [host.wait() for host in [first, *others]] == [0, 0, 0]
    assert "--leave-background" in first.output()
    assert deployment.events() == ["ran"]


def test_a_time_limit_during_the_wait_for_an_idle_helper_repeats_the_job_loudly(deployment: Deployment, helper: Helper) -> None:
    first = start(deployment, ONCE, f"{helper.start} && echo ran >> events")
    wait_for_notice(first)
    second = start(deployment, ONCE, "echo again >> events")
    deployment.wait_for_waiters("job", 1)

    first.send_signal(signal.SIGTERM)

    assert [first.wait(), second.wait()] == [1, 0]
    assert "--leave-background" in first.output()
    assert deployment.events() == ["ran", "again"]


@COMMANDS
def test_leave_background_neither_waits_for_a_helper_nor_terminates_it(deployment: Deployment, helper: Helper, command: str) -> None:
    host = start(deployment, f"{command} --leave-background", helper.start)
    assert host.wait() == 0
    assert host.output() == "", "a wait of one second would have been reported"
    assert is_done(deployment) if command == ONCE else not deployment.holders("job")
    run("sh", "-c", helper.check)


@COMMANDS
@pytest.mark.parametrize("tool", TASKS)
def test_background_tasks_finish_under_the_lock(deployment: Deployment, command: str, tool: str) -> None:
    host = start(deployment, command, TASKS[tool])
    wait_for_notice(host)
    following = start(deployment, "run job", "echo next >> events")
    deployment.wait_for_waiters("job", 1)

    deployment.let_finish("a")
    deployment.wait_for("ends a")
    deployment.let_finish("b")
    assert host.wait() == 0

    following.wait()
    assert deployment.events()[-2:] == (["ends a", "ends b"] if command == ONCE else ["ends b", "next"])


@pytest.mark.parametrize("tool", TASKS)
def test_terminated_background_tasks_fail_the_job(deployment: Deployment, tool: str) -> None:
    host = start(deployment, ONCE, TASKS[tool])
    wait_for_notice(host)
    assert host.terminate() == 1
    assert not [process for process in Path("/proc").glob("[0-9]*") if is_step(process, deployment.rig)]


def is_step(process: Path, rig: Rig) -> bool:
    try:
        return (process / "cwd").readlink() == rig.dir and b"step" in (process / "cmdline").read_bytes()
    except OSError:
        return False


@COMMANDS
def test_a_server_that_the_script_starts_keeps_running_with_leave_background(deployment: Deployment, command: str) -> None:
    port = deployment.rig.port()
    script = f"nohup python3 -m http.server --bind 127.0.0.1 {port} > server.log 2>&1 & echo $! > server.pid"
    assert start(deployment, f"{command} --leave-background", script).wait() == 0

    def responds() -> bool:
        try:
            with urlopen(f"http://127.0.0.1:{port}/events", timeout=WAIT_SECONDS) as response:
                return bool(response.status == 200)
        except OSError:
            return False

    until("the server responds", responds)
    run("sh", "-c", "kill $(cat server.pid)", cwd=deployment.rig.dir)


@pytest.mark.parametrize("is_stopped", [False, True], ids=["finishes", "stopped"])
def test_as_the_first_process_of_a_container(deployment: Deployment, is_stopped: bool) -> None:
    container = start(deployment, ONCE, "timeout 1h sh step a &", wrap=CONTAINER)
    wait_for_notice(container)

    if is_stopped:
        first_process = Path(f"/proc/{container.pid}/task/{container.pid}/children").read_text()
        run("sh", "-c", f"kill {first_process}")
    else:
        deployment.let_finish("a")

    assert container.wait() == int(is_stopped)
    assert ("ends a" in deployment.events()) != is_stopped
    assert is_done(deployment) != is_stopped
