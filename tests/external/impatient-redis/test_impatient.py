"""Lock libraries that time out and retry never get two holders, and without faults nothing is rejected.

redlock-py goes through 8 faults, or 46 with `--long`. With `--redsync`, so does redsync on go-redis v8 and v9. SEED selects their
order. $REDSYNC_DRIVER can name a binary that was already built from `redsync/`.

Some redlock-py contenders also pipeline on a shared connection, or give up on a shorter TTL and rely on their next renewal.
"""

import itertools
import os
import random
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import pytest
from contenders import Contender, Contenders
from raftlock_harness import ROOT, Cluster, Proxy, Rig, Service, until
from raftlock_harness.resp import OK, Connection, Reply

SEED = int(os.environ.get("SEED", "1"))

REDSYNC = Path(os.environ.get("REDSYNC_DRIVER", ROOT / "target/external/redsync/redsync-driver"))
REDLOCK_PY: dict[str, list[object]] = {"redlock-py": [sys.executable, Path(__file__).with_name("redlock_driver.py")]}
ALL_DRIVERS = REDLOCK_PY | {f"redsync on go-redis {version}": [REDSYNC, version] for version in ("v8", "v9")}

LEADER_FAULTS = ["freeze", "kill", "partition"]
#: The long freeze of a gateway outlasts an acquire and a release with redis-py's default timeout.
FREEZE_SECONDS = {"gateway freeze": 1.5, "long gateway freeze": 10.7}

SHORT_TIMEOUT_MS = 200
#: Longer than an election.
IMPATIENT_MS = 3_000
#: Long enough for an abandoned release to arrive, and for the other contender's next try.
HOLD_MS = 1_000
#: Long enough for an abandoned shorter TTL to arrive and expire, and for the other contender's next try.
RENEWED_HOLD_MS = 2_500

#: An election outlasts an acquire and a release with short timeouts.
TIMEOUTS = ["--heartbeat=200ms", "--election-min=1s", "--election-max=1500ms"]

RELEASE = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0"
EXTEND = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('pexpire', KEYS[1], ARGV[2]) end return 0"


@pytest.fixture
def is_long(pytestconfig: pytest.Config) -> bool:
    return bool(pytestconfig.getoption("--long"))


def start_cluster(rig: Rig, proxy: Proxy) -> Cluster:
    """Three voters, which reach each other through the proxy."""
    cluster = rig.cluster(*TIMEOUTS, peer_proxy=proxy.listen_for)
    cluster.wait_for_voters()
    return cluster


def break_leader(cluster: Cluster, proxy: Proxy, fault: str) -> None:
    """Lasts until the other servers have elected a leader, and the holds that began with it have ended."""
    leader = cluster.leader()
    process = leader.process
    with {"freeze": process.frozen(), "kill": process.killed(), "partition": proxy.isolate(process.pid, leader.peer_port)}[fault]:
        Cluster(server for server in cluster if server != leader).leader()
        time.sleep(HOLD_MS / 1000)
    cluster.wait_for_voters()


def new_contenders(
    fault: str, gateways: list[Service], locks: int, is_varied: bool, ids: Iterator[int], rng: random.Random
) -> Iterator[Contender]:
    """Two contenders for each new lock. There are `locks` locks for each combination of gateways, timeout and `leaves_open`."""
    for count, timeout_ms, leaves_open in itertools.product([1, 2], [0, SHORT_TIMEOUT_MS], [False, True]):
        ports = [gateway.port for gateway in gateways[:count]]
        variants = rng.sample(list(itertools.product([False, True], repeat=2)), locks) if is_varied else [(False, False)] * locks
        for shares, shortens in variants:
            lock = f"{fault} {next(ids)}"
            first, second = (
                Contender(next(ids), lock, ports, timeout_ms, IMPATIENT_MS, leaves_open, rng.randrange(500), HOLD_MS, shares)
                for _ in range(2)
            )
            if shortens:
                # The rival only has to notice that the lock is free, so it does not back off.
                first = replace(first, shortens=True, hold_ms=RENEWED_HOLD_MS)
                second = replace(second, timeout_ms=0, impatient_ms=IMPATIENT_MS + RENEWED_HOLD_MS, hold_ms=0)
            yield from (first, second)


def start_contenders(planned: list[tuple[Contenders, Contender]]) -> None:
    """Those that shorten go first, because they must hold their locks when the fault begins."""
    for shortens in (True, False):
        for library, contender in planned:
            if contender.shortens == shortens:
                library.start(contender)
        until("the locks to shorten are held", lambda: all(library.are_shorteners_ready() for library in dict(planned)))


@pytest.mark.timeout(1200)
def test_no_lock_has_two_holders(rig: Rig, is_long: bool, pytestconfig: pytest.Config) -> None:
    drivers, locks_per_setting = (ALL_DRIVERS, 2) if pytestconfig.getoption("--redsync") else (REDLOCK_PY, 4)
    faults = [*LEADER_FAULTS, "gateway freeze"] * (11 if is_long else 2) + ["long gateway freeze"] * (2 if is_long else 0)
    rng, ids = random.Random(SEED), itertools.count()
    with ExitStack() as stack:
        libraries = {name: stack.enter_context(closing(Contenders(command))) for name, command in drivers.items()}
        proxy = stack.enter_context(closing(Proxy()))
        cluster = start_cluster(rig, proxy)
        gateways = [rig.gateway(cluster) for _ in range(2)]
        for fault in rng.sample(faults, len(faults)):
            start_contenders(
                [
                    (library, contender)
                    for name, library in libraries.items()
                    for contender in new_contenders(fault, gateways, locks_per_setting, name in REDLOCK_PY, ids, rng)
                ]
            )
            if fault in LEADER_FAULTS:
                break_leader(cluster, proxy, fault)
            else:
                with rng.choice(gateways).process.frozen():
                    time.sleep(FREEZE_SECONDS[fault])
            # A few contenders wait for an abandoned lock to expire. They also experience the next fault.
            until("most contenders finish", lambda: all(library.running() <= 8 * locks_per_setting for library in libraries.values()))
        until("all contenders finish", lambda: not any(library.running() for library in libraries.values()))

    leader_faults = sum(fault in LEADER_FAULTS for fault in faults)
    print(f"\nseed {SEED}: {leader_faults} leader faults, {len(faults) - leader_faults} gateway freezes")
    for name, library in libraries.items():
        locks, gave_up, overtaken = library.contended_locks(), library.count("gave-up"), library.overtaken()
        print(f"{name}: {len(overtaken)} of {locks} contended locks had two holders; {gave_up} connections timed out")
        for contender in overtaken:
            print(f"  {contender}")
    assert not any(library.overtaken() for library in libraries.values()), "a lock had two holders"
    assert all(library.count("gave-up") for library in libraries.values()), "the faults had no effect"
    pipelined, renewed = (libraries["redlock-py"].count(event) for event in ("pipelined", "renewed"))
    print(f"redlock-py: {pipelined} commands were pipelined; {renewed} locks were renewed after a shorter TTL had timed out")
    assert pipelined and renewed
    if is_long:
        assert leader_faults >= 20 and sum(library.contended_locks() for library in libraries.values()) >= 667 * len(libraries)


@pytest.mark.parametrize(("round_trip_ms", "locks"), [(0, 200), (50, 12), (100, 12)])
def test_without_faults_no_release_or_new_ttl_is_rejected(round_trip_ms: int, locks: int, rig: Rig, is_long: bool) -> None:
    """There is only one client, because other clients' commands would keep cluster time more accurate."""
    rng = random.Random(SEED)
    with ExitStack() as stack:
        proxy = stack.enter_context(closing(Proxy(round_trip_ms / 1000)))
        servers = [replace(server, port=proxy.listen_for(server.port)) for server in start_cluster(rig, proxy)]
        home, other = rig.gateway(servers), rig.gateway(servers)
        acquirer, pooled, remote = (stack.enter_context(closing(Connection(gateway.port))) for gateway in [home, home, other])
        # The first release also has to wait for the other gateway to find the leader.
        routes = itertools.cycle([(None, remote), (None, pooled), (None, remote), (remote, remote), (None, remote), (pooled, acquirer)])
        for number, (extender, releaser) in enumerate(itertools.islice(routes, locks * (5 if is_long else 1))):
            lock = f"job-{number}"
            assert acquirer.call("SET", lock, "value", "NX", "PX", 600_000) == OK
            if extender:
                assert extender.call("EVAL", EXTEND, 1, lock, "value", 900_000) == Reply(":", b"1")
                assert (acquirer if extender is remote else remote).call("PEXPIRE", lock, 300_000) == Reply(":", b"1")
            assert releaser.call("EVAL", RELEASE, 1, lock, "value") == Reply(":", b"1")
            # Varies when the next grant falls between two steps of cluster time.
            time.sleep(rng.uniform(0, round_trip_ms / 500))
