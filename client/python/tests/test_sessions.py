"""A client that computes its TTLs, with jitter or from a deadline, does not pile up sessions."""

from __future__ import annotations

import pytest
from conftest import Program
from raftlock_harness import Rig, Server, until

#: Prints the peak memory, and keeps the client open.
PAIRS = """
def run(first):
    for number in range(first, {pairs}, 16):
        with client.lock(f'{{name}}/{{first}}', ttl=3600 + number * {step}):
            pass
threads = [threading.Thread(target=run, args=[first]) for first in range(16)]
for thread in threads: thread.start()
for thread in threads: thread.join()
print(next(line.split()[1] for line in open('/proc/self/status') if line.startswith('VmHWM')), flush=True)
sys.stdin.read()
"""


def measure_memory(server: Server, name: str, pairs: int, step: float) -> int:
    """Also checks the number of sessions."""
    program = Program(PAIRS.format(pairs=pairs, step=step), name, RAFTLOCK_ENDPOINTS=server.address)
    try:
        memory = int(program.line())
        until("at most 100 sessions are open", lambda: int(server.call("Admin/Status").get("sessions", 0)) <= 100)
    finally:
        assert program.end() == ""
    return memory


@pytest.mark.parametrize("pairs", [10_000, pytest.param(100_000, marks=pytest.mark.performance)])
def test_distinct_ttls_need_few_sessions_and_little_memory(rig: Rig, name: str, pairs: int) -> None:
    [server] = rig.cluster(size=1)
    assert measure_memory(server, name, pairs, step=0.007) <= 1.2 * measure_memory(server, name, pairs, step=0)
