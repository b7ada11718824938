"""Programs that fork, as most Python servers do: a client and its locks stay whole in the parent, and each child gets a client of its own."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
import raftlock
from conftest import LONG_TTL, SHORT_TTL, Program
from raftlock_harness import WAIT_SECONDS, Cluster, Rig, run


@pytest.mark.parametrize("forks", [40, pytest.param(300, marks=pytest.mark.performance)])
def test_forks_under_load(client: raftlock.Client, name: str, forks: int) -> None:
    source = """
import contextlib, signal
def load(at):
    with contextlib.suppress(raftlock.ClientClosed):  # at the end of the program
        while True:
            try:
                with client.lock(f'{name}/{at}'): pass
            except raftlock.LockLost as lost:
                if lost.cause != 'closed': raise
for at in range(4): threading.Thread(target=load, args=[at], daemon=True).start()
lock = client.lock(name, ttl=15)
with lock as guard:
    for fork in range(forks):
        child = os.fork()
        if not child:
            signal.alarm(60)
            if guard.held or guard.state != 'lost': os._exit(1)
            if lock.acquire(blocking=False) or client.lock(name).acquire(blocking=False): os._exit(2)
            with client.lock(f'{name}/child', wait=60): pass
            # Half of them end as programs do, with all handlers.
            sys.exit() if fork % 2 else os._exit(0)
        ended = os.waitpid(child, 0)[1]
        if ended: sys.exit(f'child {fork}: {ended}')
    # The lease is still being renewed.
    remaining = 0
    while not 0 < remaining < guard.remaining:
        guard.check()
        remaining = guard.remaining
        time.sleep(0.05)
print('whole')
"""
    program = Program(f"forks = {forks}{source}", name)
    assert program.line() == "whole", program.end()
    assert program.end() == ""


def test_a_child_that_leaves_the_block_of_its_parent(client: raftlock.Client, name: str) -> None:
    source = """
try:
    with client.lock(name) as guard:
        child = os.fork()
        if child: os.waitpid(child, 0)
except raftlock.LockLost as error:
    print(error)
    sys.exit()
print('released by its holder')
"""
    program = Program(source, name)
    assert "forked" in program.line() and program.line() == "released by its holder", program.end()


def test_a_child_of_multiprocessing_frees_its_locks_when_it_ends(client: raftlock.Client, name: str) -> None:
    source = """
import multiprocessing
client.get(name)
child = multiprocessing.get_context('fork').Process(target=lambda: client.lock(name).acquire())
child.start()
child.join()
print(child.exitcode, client.get(name).holder)
"""
    program = Program(source, name)
    assert program.line() == "0 None", program.end()


@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
def test_work_is_done_once_also_if_the_servers_fail_as_it_ends(rig: Rig, name: str, kind: str) -> None:
    """The program ends right after that, so the cluster must know it by then."""
    source = f"""
import asyncio
client = raftlock.{kind}(connect_timeout={SHORT_TTL})
def work(_):
    print('works', flush=True)
    sys.stdin.readline()
done = client.once(name, work, keep=600, ttl={LONG_TTL})
print(done if {kind == "Client"} else asyncio.run(done), flush=True)
os._exit(0)
"""
    servers = rig.cluster()
    program = Program(source, name, RAFTLOCK_ENDPOINTS=servers.endpoints)
    assert program.line() == "works"
    with servers.frozen():
        program.write("end\n")
        # The outage outlasts the connect timeout.
        with pytest.raises(subprocess.TimeoutExpired):
            program.process.wait(SHORT_TTL + 1)
    assert program.line() == "True", program.end()
    with raftlock.Client(servers.addresses, connect_timeout=WAIT_SECONDS) as other:
        assert not other.once(name, lambda _: pytest.fail("it ran twice"), keep=600)


@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
def test_who_cannot_tell_the_servers_that_work_is_done_learns_that_it_may_run_again(rig: Rig, name: str, kind: str) -> None:
    [server] = rig.cluster(size=1)
    client = getattr(raftlock, kind)(server.address, connect_timeout=SHORT_TTL)
    with pytest.raises(raftlock.LockLost, match="may run again"):
        done = client.once(name, lambda _: server.process.send_signal(signal.SIGSTOP), keep=600, ttl=SHORT_TTL)
        asyncio.run(done)


#: A web application whose client is used before the workers are forked.
WEB = """
import json, raftlock
client = raftlock.Client()
master = client.lock("web/master").acquire()

def app(environ, start_response):
    with client.lock("web/request") as guard:
        start_response("200 OK", [])
        return [json.dumps({"token": guard.token, "holder": client.get("web/master").holder.token}).encode()]
"""


def test_gunicorn_with_a_client_that_was_used_before_its_workers_were_forked(servers: Cluster, rig: Rig) -> None:
    (rig.dir / "web.py").write_text(WEB)
    address = f"127.0.0.1:{rig.port()}"
    command = [sys.executable, "-m", "gunicorn", "--preload", "--workers", "3", "--bind", address, "web:app"]
    gunicorn = rig.start("gunicorn", *command, env={"RAFTLOCK_ENDPOINTS": servers.endpoints})

    def ask() -> dict[str, int]:
        with urllib.request.urlopen(f"http://{address}", timeout=WAIT_SECONDS) as answer:
            answered: dict[str, int] = json.load(answer)
            return answered

    try:
        gunicorn.wait_until("gunicorn serves", ask)
        answers = [ask() for _ in range(60)]
        tokens = [answer["token"] for answer in answers]
        assert tokens == sorted(set(tokens))
        assert len({answer["holder"] for answer in answers}) == 1
    finally:
        assert gunicorn.terminate() == 0


#: A Celery application, with a folder as its broker.
TASKS = """
import celery, os, raftlock
folder = os.path.dirname(__file__)
options = {"data_folder_in": folder + "/queue", "data_folder_out": folder + "/queue", "control_folder": folder + "/control"}
app = celery.Celery("tasks", broker="filesystem://")
app.conf.broker_transport_options = options
client = raftlock.Client()
master = client.lock("celery/master").acquire()

@app.task
@client.lock("celery/count")
def count():
    with open(folder + "/count", "r+") as file:
        number = int(file.read()) + 1
        file.seek(0)
        file.write(str(number))
"""


def test_celery_with_a_client_that_was_used_before_its_workers_were_forked(servers: Cluster, rig: Rig) -> None:
    for folder in ("queue", "control"):
        (rig.dir / folder).mkdir()
    (rig.dir / "tasks.py").write_text(TASKS)
    (rig.dir / "count").write_text("0")
    env = {"RAFTLOCK_ENDPOINTS": servers.endpoints}
    run(sys.executable, "-c", "from tasks import count\nfor _ in range(40): count.delay()", cwd=rig.dir, env=env)
    worker = rig.start("celery", sys.executable, "-m", "celery", "-A", "tasks", "worker", "--pool=prefork", "--concurrency=4", env=env)
    try:
        worker.wait_until("all tasks have run", lambda: (rig.dir / "count").read_text() == "40")
    finally:
        worker.terminate()


@pytest.mark.needs("gevent")
def test_twenty_greenlets_take_turns_while_others_run(client: raftlock.Client, name: str) -> None:
    source = """
import gevent.monkey; gevent.monkey.patch_all()
import gevent
turns, ticks = [], []
def turn():
    with client.lock(name) as guard:
        turns.append(guard.token)
        before = len(ticks)
        while len(ticks) < before + 5: gevent.sleep(0.001)
def tick():
    while True:
        ticks.append(1)
        gevent.sleep(0.001)
ticking = gevent.spawn(tick)
gevent.joinall([gevent.spawn(turn) for _ in range(20)], raise_error=True)
print(len(turns), turns == sorted(turns), len(ticks) >= 100)
"""
    program = Program(source, name)
    assert program.line() == "20 True True", program.end()


def test_the_import_does_not_load_asyncio() -> None:
    assert "asyncio" not in run(sys.executable, "-c", "import raftlock, sys; print(*sys.modules)").split()


@pytest.mark.performance
def test_the_import_is_quick(tmp_path: Path) -> None:
    # As after an installation, where the package is compiled.
    env = {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(tmp_path)}
    source = "import time; began = time.perf_counter(); import raftlock; print(time.perf_counter() - began)"
    assert min(float(run(sys.executable, "-c", source, env=env)) for _ in range(20)) < 0.040
