"""The rows of the feature table in docs/guides/clients.md, each with a small and, if size matters, a large input."""

import itertools
from collections.abc import Callable, Iterator, Mapping
from functools import partial

from ..processes import Failure, wait_for
from ..relay import relay
from .interfaces import Interface, Options
from .interfaces.clients import Client
from .meter import NAMES, Meter
from .stages import LEASE_MS, RaftLockStage, Request

Row = Callable[[Interface, Meter], None]

SHARED: Request = {"mode": "MODE_SHARED"}
PERMITS: Request = {"mode": "MODE_PERMITS", "permits": 1, "capacity": 2000}
ROUND_TRIP_SECS = 0.02
#: A driver cannot close a watch, and Java allows 1,024.
WATCHES_MAX = 12
#: Before a new client is measured.
WARM_PAIRS = 100


def pairs(options: Options, via: Interface, meter: Meter) -> None:
    for name in meter.turns():
        with meter.timing():
            via.pair([name], options)


def busy(wait_ms: int, via: Interface, meter: Meter) -> None:
    name = next(NAMES)
    via.stage.hold([name])
    for _ in meter.turns():
        with meter.timing():
            check(not via.acquire([name], {"wait": wait_ms}), "a busy lock was granted")


def handovers(waiters: int, via: Interface, meter: Meter) -> None:
    for name in meter.turns():
        via.stage.hold([via.stage.holder_key(name)])
        drain = via.enqueue(name, waiters)
        wait_for("the waiters", partial(has_waiters, via, name, waiters))
        with meter.timing(waiters):
            via.stage.free(via.stage.holder_key(name))
            drain()


def has_waiters(via: Interface, name: str, count: int) -> bool:
    return via.stage.waiters(name) == count


def among_holders(options: Options, mode: Request, holders: int, via: Interface, meter: Meter) -> None:
    name = next(NAMES)
    via.stage.hold([name] * holders, mode)
    for _ in meter.turns():
        with meter.timing():
            via.pair([name], options)


def several(count: int, via: Interface, meter: Meter) -> None:
    for name in meter.turns():
        with meter.timing():
            via.pair([f"{name}/{number}" for number in range(count)], {})


def job(kind: str, via: Interface, meter: Meter) -> None:
    for name in meter.turns():
        with meter.timing():
            check(via.job(kind, name), "a new job was skipped")


def skipped_job(kind: str, via: Interface, meter: Meter) -> None:
    name = next(NAMES)
    via.job(kind, name)
    for _ in meter.turns():
        with meter.timing():
            check(not via.job(kind, name), "a job ran twice")


def get(holders: int, via: Interface, meter: Meter) -> None:
    name = next(NAMES)
    via.stage.hold([name] * holders, SHARED if holders > 1 else None)
    for _ in meter.turns():
        with meter.timing():
            via.get(name)


def watch(new_prefix_watches: int, via: Interface, meter: Meter) -> None:
    """From the start of a write until the watch has reported it."""
    stage, name, prefix = via.stage, next(NAMES), fill(via, 1000 if new_prefix_watches else 1)
    stage.hold([name])
    changes = via.watch(name)
    next(changes)

    writes: Iterator[Callable[[], object]] = itertools.cycle([partial(stage.free, name), partial(stage.hold, [name])])
    for _ in meter.turns():
        with stage.new_prefix_watches(prefix, new_prefix_watches), meter.timing():
            next(writes)()
            next(changes)


def watch_all(locks: int, via: Interface, meter: Meter) -> None:
    """Until a new watch has reported all locks."""
    prefix = fill(via, locks)
    for _ in meter.turns(WATCHES_MAX):
        with meter.timing():
            changes = via.watch_all(prefix)
            check(len(list(itertools.islice(changes, locks))) == locks, "the watch has ended")


def list_locks(locks: int, via: Interface, meter: Meter) -> None:
    prefix = fill(via, locks)
    for _ in meter.turns():
        with meter.timing():
            check(via.list_locks(prefix) == locks, "the listing is incomplete")


def with_token(operation: str, via: Interface, meter: Meter) -> None:
    for name in meter.turns():
        (token,) = via.stage.hold([name])
        with meter.timing():
            getattr(via, operation)(name, token)


def revoke_all(holders: int, via: Interface, meter: Meter) -> None:
    """Revokes 200 holds through a slow link."""
    with relay(via.stage.port, ROUND_TRIP_SECS) as port:
        for prefix in meter.turns():
            via.stage.hold([f"{prefix}/{number // holders}" for number in range(200)], SHARED if holders > 1 else None)
            with meter.timing():
                via.revoke_all(f"{prefix}/", port)


def extend(via: Interface, meter: Meter) -> None:
    held = via.hold([next(NAMES)], {"ttl": LEASE_MS})
    for turn, _ in enumerate(meter.turns(), 1):
        with meter.timing():
            via.extend(held, LEASE_MS + 1000 * turn)
    via.release(held)


def on_held_lock(operation: str, arguments: list[str], via: Interface, meter: Meter) -> None:
    for name in meter.turns():
        held = via.hold([name], {})
        with meter.timing():
            getattr(via, operation)(held, *arguments)
        if operation != "finish":
            via.release(held)


def revocation_notice(via: Interface, meter: Meter) -> None:
    """From the start of the revocation, right after the grant."""
    if not isinstance(via, Client):
        raise NotImplementedError
    assert isinstance(via.stage, RaftLockStage)
    for name in meter.turns():
        held = via.hold([name], {"ttl": 1000})
        with meter.timing():
            via.stage.revoke(name, held.tokens[0])
            via.await_revocation(held)
        via.release(held)


def configured(environment: Mapping[str, str], via: Interface, meter: Meter) -> None:
    """Compares two new clients, so that both are equally warm. The variables can refer to the client's certificate directory."""
    certificates = via.stage.cluster.directory / "certs/bench"
    settings = {name: value.format(certificates=certificates) for name, value in environment.items()}
    with via.configured(settings) as client, via.configured({}) as meter.baseline:
        for each in [client, meter.baseline] * WARM_PAIRS:
            each.pair([next(NAMES)], {})
        pairs({}, client, meter)


def test_server(via: Interface, meter: Meter) -> None:
    """From the start of a process until its first pair on its own server."""
    if not isinstance(via.stage, RaftLockStage):
        raise NotImplementedError
    for name in meter.turns(3):
        with meter.timing():
            client = via.configured({"DRIVER_FIXTURE": "1", "RAFTLOCK_PROGRAM": str(via.stage.program)})
            via.enter_context(client).pair([name], {})
        client.close()


def fill(via: Interface, locks: int) -> str:
    """Acquires locks with a new prefix, and returns it."""
    prefix = f"{next(NAMES)}/"
    via.stage.hold([f"{prefix}{number}" for number in range(locks)])
    return prefix


def check(condition: bool, problem: str) -> None:
    if not condition:
        raise Failure(problem)


#: Each feature, and its inputs.
ROWS: dict[str, dict[str, Row]] = {
    "Pair": {"": partial(pairs, {})},
    "Try-lock on a busy lock": {"": partial(busy, 0)},
    "Handover": {f"{count} waiters": partial(handovers, count) for count in (4, 32)},
    "Wait that times out": {f"{ms} ms": partial(busy, ms) for ms in (1, 100)},
    "Pair with a TTL": {"": partial(pairs, {"ttl": 60_000})},
    "Pair with metadata": {f"{size:,} B": partial(pairs, {"meta": "k:" + "x" * size}) for size in (10, 4000)},
    "Shared pair": {f"{count:,} holders": partial(among_holders, {"shared": 1}, SHARED, count) for count in (2, 1000)},
    "Semaphore pair": {f"{count:,} holders": partial(among_holders, {"permits": "1/2000"}, PERMITS, count) for count in (2, 1000)},
    "Pair of several locks": {f"{count} names": partial(several, count) for count in (2, 64)},
    "One-off job": {"run": partial(job, "once"), "skipped": partial(skipped_job, "once")},
    "Periodic job": {"run": partial(job, "every"), "skipped": partial(skipped_job, "every")},
    "Leader's term": {"": partial(job, "lead")},
    "Read a lock": {"1 holder": partial(get, 1), "1,000 holders": partial(get, 1000)},
    "Write and watch a lock": {"alone": partial(watch, 0), "beside 300 new prefix watches": partial(watch, 300)},
    "Open a prefix watch": {f"{count:,} locks": partial(watch_all, count) for count in (10, 1000)},
    "List": {f"{count:,} locks": partial(list_locks, count) for count in (10, 1000)},
    "Revoke": {"": partial(with_token, "revoke")},
    "Revoke 200 holds at an RTT of 20 ms": {"exclusive": partial(revoke_all, 1), "shared": partial(revoke_all, 2)},
    "Check a fencing token": {"": partial(with_token, "holds")},
    "Extend": {"": extend},
    "Time remaining": {"": partial(on_held_lock, "remaining", [])},
    "Update metadata": {f"{size:,} B": partial(on_held_lock, "annotate", ["x" * size]) for size in (10, 4000)},
    "Mark done": {"": partial(on_held_lock, "finish", [])},
    "Revocation notice, with a TTL of 1 s": {"": revocation_notice},
    "Pair with a background release": {"": partial(pairs, {"background": 1})},
    "Pair without automatic renewal": {"": partial(pairs, {"renew": 0})},
    "Pair with a lock delay": {"": partial(pairs, {"delay": 5000})},
    "Pair with a maximum hold time": {"": partial(pairs, {"max": 60_000})},
    "Pair with a default TTL": {"": partial(configured, {"DRIVER_TTL": "60000"})},
    "Pair with mTLS": {
        "from a directory": partial(configured, {"RAFTLOCK_TLS": "{certificates}"}),
        "from memory": partial(configured, {"DRIVER_TLS_PEM": "{certificates}"}),
    },
    "Pair with an event hook": {"": partial(configured, {"DRIVER_EVENTS": "print"})},
    "Pair with logs": {"default": partial(configured, {"DRIVER_LOG": "default"}), "verbose": partial(configured, {"DRIVER_LOG": "all"})},
    "Pair on a stub": {"": partial(configured, {"DRIVER_STUB": "1"})},
    "Start a test server": {"": test_server},
}
