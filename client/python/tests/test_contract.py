"""The parts of the contract in `docs/guides/clients.md` that are specific to Python. The conformance suite covers the rest."""

from __future__ import annotations

import asyncio
import pickle
import signal
import threading
from collections.abc import Callable

import pytest
import raftlock
from conftest import LONG_TTL, Program
from raftlock_harness import PATIENT_ELECTIONS, RAFTLOCK, WAIT_SECONDS, Rig, run, until


@pytest.mark.parametrize(
    ("error", "stays_held"), [(KeyboardInterrupt, True), (SystemExit, True), (ValueError, False), (GeneratorExit, False)]
)
def test_only_a_canceled_block_keeps_its_lock_delay(
    client: raftlock.Client, name: str, error: type[BaseException], stays_held: bool
) -> None:
    with raftlock.Client(connect_timeout=WAIT_SECONDS) as holder, pytest.raises(error), holder.lock(name, lock_delay=60):
        raise error
    assert client.lock(name).locked() == stays_held


def test_a_signal_handler_that_closes_the_client_leaves_a_running_job_its_lock(client: raftlock.Client, name: str) -> None:
    source = """
def close(*_):
    client.close()
    print('closed', flush=True)
signal.signal(signal.SIGTERM, close)
def work(_):
    print('works', flush=True)
    while not select.select([sys.stdin], [], [], 0.01)[0]: pass
import select
print(client.once(name, work, keep=600))
"""
    program = Program(source, name)
    assert program.line() == "works"
    program.process.send_signal(signal.SIGTERM)
    assert program.line() == "closed" and client.lock(name).locked()
    program.write("end\n")
    assert program.line() == "True", program.end()
    assert not client.once(name, lambda _: pytest.fail("it ran twice"), keep=600)


def test_a_job_that_noticed_the_close_is_not_marked_done(client: raftlock.Client, name: str) -> None:
    holder = raftlock.Client(connect_timeout=WAIT_SECONDS, default_ttl=LONG_TTL)

    def work(guard: raftlock.Guard) -> None:
        threading.Thread(target=holder.close).start()
        guard.wait_until_lost()

    with pytest.raises(raftlock.MayRunAgain) as raised:
        holder.once(name, work, keep=600)
    assert isinstance(raised.value, raftlock.LockLost) and raised.value.cause == "closed"
    assert client.once(name, lambda _: None, keep=600, wait=WAIT_SECONDS)


@pytest.mark.parametrize("with_asyncio", [False, True])
def test_a_job_can_set_its_own_done_mark(client: raftlock.Client, name: str, with_asyncio: bool) -> None:
    if with_asyncio:
        assert asyncio.run(raftlock.AsyncClient(connect_timeout=WAIT_SECONDS).once(name, lambda guard: guard.finish(600), keep=1))
    else:
        assert client.once(name, lambda guard: guard.finish(600), keep=1)
    assert client.get(name).holders[0].remaining > 1


def test_closing_frees_the_lock_of_a_block_whose_event_loop_is_closed(client: raftlock.Client, name: str) -> None:
    holder, loop = raftlock.AsyncClient(connect_timeout=WAIT_SECONDS, default_ttl=LONG_TTL), asyncio.new_event_loop()
    guard = loop.run_until_complete(holder.lock(name).__aenter__())
    loop.close()
    asyncio.run(holder.close())
    until("the lock is free", lambda: not client.holds(name, guard.token))


def test_only_a_block_on_another_thread_keeps_its_lock_at_exit(client: raftlock.Client, name: str) -> None:
    source = """
raftlock._client.EXIT_LIMIT = 1
began = threading.Event()
def work():
    with client.lock(f'{name}/daemon'):
        began.set()
        threading.Event().wait()
threading.Thread(target=work, daemon=True).start()
began.wait()
client.lock(f'{name}/plain').acquire()
own = client.lock(f'{name}/own', lock_delay=60)
own.__enter__()
"""
    assert Program(source, name).end() == ""
    until("the other locks are free", lambda: not client.lock(f"{name}/plain", f"{name}/own").locked())
    assert client.lock(f"{name}/daemon").locked()


@pytest.mark.parametrize("with_asyncio", [False, True])
def test_a_job_that_ran_is_told_apart_from_one_that_never_started(rig: Rig, with_asyncio: bool) -> None:
    endpoints = rig.cluster(*PATIENT_ELECTIONS).endpoints
    run(RAFTLOCK, "limits", "sessions_max", "8", "--endpoints", endpoints)
    with raftlock.Client(endpoints, connect_timeout=WAIT_SECONDS) as other:

        def use_up_the_marks(_: object) -> None:
            for number in range(4):
                other.once(f"other:{number}", lambda _: None, keep=600)

        def once(work: Callable[[object], None]) -> bool:
            if with_asyncio:
                return asyncio.run(raftlock.AsyncClient(endpoints, connect_timeout=WAIT_SECONDS).once("job", work, keep=600))
            return other.once("job", work, keep=600)

        with pytest.raises(raftlock.LimitReached) as ran:
            once(use_up_the_marks)
        with pytest.raises(raftlock.LimitReached) as rejected:
            once(lambda _: pytest.fail("it started"))
    assert isinstance(pickle.loads(pickle.dumps(ran.value)), raftlock.MayRunAgain)
    assert not isinstance(rejected.value, raftlock.MayRunAgain)


def test_logging_the_guard_after_a_close_keeps_the_done_mark(client: raftlock.Client, name: str) -> None:
    holder = raftlock.Client(connect_timeout=WAIT_SECONDS, default_ttl=LONG_TTL)
    other = holder.lock(f"{name}/other").acquire()

    def work(guard: raftlock.Guard) -> None:
        holder.close()
        assert other is not None and other.wait_until_lost(WAIT_SECONDS)
        until("the guard shows the close", lambda: repr(guard).endswith(" lost>"))

    assert holder.once(name, work, keep=600)


def test_leaving_the_client_inside_a_block_releases_the_other_locks_before_it_returns(client: raftlock.Client, name: str) -> None:
    source = """
# Enough locks that their releases cannot win the race with the signal.
for number in range(200):
    client.lock(f'{name}/other', shared=True).acquire()
with client.lock(name):
    with client: pass
    signal.raise_signal(signal.SIGTERM)
"""
    assert Program(source, name).end() == ""
    until("the other lock is free", lambda: not client.lock(f"{name}/other").locked())
    assert client.lock(name).locked()


@pytest.mark.parametrize("target", ["work", "lambda: asyncio.run(async_work())"])
def test_a_daemon_thread_that_notices_the_exit_prints_no_traceback(client: raftlock.Client, name: str, target: str) -> None:
    source = f"""
import asyncio
began = threading.Event()
def work():
    with client.lock(name + '/outer'), client.lock(name) as guard:
        began.set()
        guard.wait_until_lost()
        guard.check()
async def async_work():
    async with raftlock.AsyncClient(default_ttl={LONG_TTL}, connect_timeout={WAIT_SECONDS}).lock(name):
        began.set()
        await asyncio.Future()
threading.Thread(target={target}, daemon=True).start()
began.wait()
"""
    assert Program(source, name).end() == ""
    assert not client.lock(name, f"{name}/outer").locked()


@pytest.mark.parametrize("cleanup", ["pass", "loop.close(); block.close()"])
def test_ctrl_c_in_run_until_complete_keeps_the_lock_delay(client: raftlock.Client, name: str, cleanup: str) -> None:
    source = f"""
import asyncio
async def work():
    async with raftlock.AsyncClient(connect_timeout={WAIT_SECONDS}).lock(name, lock_delay=60):
        loop.call_soon(signal.raise_signal, signal.SIGINT)
        await asyncio.sleep(600)
loop, block = asyncio.new_event_loop(), work()
try:
    loop.run_until_complete(block)
finally:
    {cleanup}
"""
    assert "KeyboardInterrupt" in Program(source, name).end()
    assert client.lock(name).locked()


def test_closing_a_leader_logs_no_lost_leadership(client: raftlock.Client, name: str, caplog: pytest.LogCaptureFixture) -> None:
    def work(guard: raftlock.Guard) -> None:
        client.close()
        guard.wait_until_lost()

    with pytest.raises(raftlock.ClientClosed):
        client.lock(name).lead(work)
    assert not caplog.text
