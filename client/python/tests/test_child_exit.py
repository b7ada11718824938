"""A client does not change how a child of `multiprocessing` exits."""

from __future__ import annotations

import sys

import raftlock
from raftlock_harness import Cluster, Process, Rig

PROGRAM = """
import multiprocessing, raftlock, sys, threading, time

def tick(pipe):
    while True:
        pipe.send(1)
        time.sleep(0.05)

def drain(pipe):
    try:
        while True:
            pipe.recv()
    except EOFError:
        pass

def read_from_a_daemon_process():
    reader, writer = multiprocessing.Pipe(False)
    multiprocessing.Process(target=tick, args=[writer], daemon=True).start()
    writer.close()
    threading.Thread(target=drain, args=[reader]).start()
    raftlock.Client().lock(sys.argv[2]).acquire()

def crash():
    threading.Thread(target=multiprocessing.parent_process().join).start()
    raftlock.Client().lock(sys.argv[2]).acquire()
    raise KeyError("mi" + "ne")

multiprocessing.set_start_method("fork")
child = multiprocessing.Process(target=globals()[sys.argv[1]])
child.start()
child.join()
sys.exit(child.exitcode)
"""


def start(rig: Rig, servers: Cluster, target: str, name: str) -> Process:
    return rig.start("parent", sys.executable, "-c", PROGRAM, target, name, env={"RAFTLOCK_ENDPOINTS": servers.endpoints})


def test_a_crashed_child_prints_its_traceback_while_a_thread_runs(rig: Rig, servers: Cluster, name: str) -> None:
    parent = start(rig, servers, "crash", name)
    parent.wait_until("the child prints its traceback", lambda: "KeyError: 'mine'" in parent.output())


# From Python 3.12.4, this program hangs even without a client.
if sys.version_info < (3, 12, 4):

    def test_a_child_exits_if_its_thread_ends_with_a_daemon_process(rig: Rig, servers: Cluster, client: raftlock.Client, name: str) -> None:
        assert start(rig, servers, "read_from_a_daemon_process", name).wait() == 0
        assert not client.lock(name).locked()
