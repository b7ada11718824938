"""A lock's work that is spread over several tasks or threads."""

from __future__ import annotations

import pytest
import raftlock
from conftest import Program


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_child_of_multiprocessing_keeps_the_lock_of_a_thread_that_outlives_the_target(
    client: raftlock.Client, name: str, method: str
) -> None:
    """The child has two clients, so two finalizers. Its idle thread pool must not block the exit."""
    target = """
import concurrent.futures, raftlock, threading
def work():
    with raftlock.Client().lock(name) as guard:
        raftlock.Client().lock(name + '/unreleased').acquire()
        is_holding.set()
        threading.main_thread().join()
        print(guard.state, raftlock.Client().holds(name, guard.token), flush=True)
is_holding = threading.Event()
pool = concurrent.futures.ThreadPoolExecutor()
pool.submit(int).result()
threading.Thread(target=work).start()
is_holding.wait()
"""
    source = f"""
import multiprocessing
child = multiprocessing.get_context({method!r}).Process(target=exec, args=({target!r}, {{'name': name}}))
child.start()
child.join()
print(child.exitcode)
"""
    program = Program(source, name)
    assert [program.line(), program.line()] == ["held True", "0"], program.end()
    assert program.end() == ""
    assert not client.lock(name, name + "/unreleased").locked()
