"""Lock libraries that time out and retry never get two holders, and without faults nothing is rejected. `impatient` runs this file."""

import itertools
import os
import random
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from contenders import Contender, Contenders
from network import Network
from resp import OK, Connection, Reply
from rig import INSTALLED, Rig, Server, until, wait_for_voters

IS_LONG = os.environ.get("IMPATIENT") == "long"
SEED = int(os.environ.get("SEED", "1"))

REDSYNC = Path(os.environ.get("REDSYNC_DRIVER", INSTALLED / "redsync/redsync-driver"))
DRIVERS: dict[str, list[object]] = {"redlock-py": [sys.executable, Path(__file__).with_name("redlock_driver.py")]}
if IS_LONG:
    DRIVERS |= {"redsync on go-redis v8": [REDSYNC, "v8"], "redsync on go-redis v9": [REDSYNC, "v9"]}

LEADER_FAULTS = ["freeze", "kill", "partition"]
#: The long freeze of a gateway outlasts an acquire and a release with redis-py's default timeout.
FAULTS = [*LEADER_FAULTS, "gateway freeze"] * (11 if IS_LONG else 2) + ["long gateway freeze"] * (2 if IS_LONG else 0)
FREEZE_SECONDS = {"gateway freeze": 1.5, "long gateway freeze": 10.7}

#: For each fault, each library, and each combination of the settings in `start_contenders`.
LOCKS = 2 if IS_LONG else 4
SHORT_TIMEOUT_MS = 200
#: Longer than an election.
IMPATIENT_MS = 3_000
#: Long enough for an abandoned release to arrive, and for the other contender's next try.
HOLD_MS = 1_000

#: An election outlasts an acquire and a release with short timeouts.
TIMEOUTS = ["--heartbeat=200ms", "--election-min=1s", "--election-max=1500ms"]

RELEASE = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0"
EXTEND = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('pexpire', KEYS[1], ARGV[2]) end return 0"


class Deployment:
    """Three servers, which reach each other through `network`."""

    def __init__(self, rig: Rig, network: Network) -> None:
        self._network = network
        self._peer_ports: list[int] = []
        self.servers = rig.cluster(*TIMEOUTS, peer_proxy=self._peer_proxy)

    def _peer_proxy(self, port: int) -> int:
        self._peer_ports.append(port)
        return self._network.proxy(port)

    def break_leader(self, fault: str) -> None:
        """Lasts until the other servers have elected a leader, and the holds that began with it have ended."""
        leader = until("a leader", lambda: leader_among(self.servers))
        process, peer_port = leader.process, self._peer_ports[self.servers.index(leader)]
        with {"freeze": frozen(leader), "kill": killed(leader), "partition": self._network.isolate(process.pid, peer_port)}[fault]:
            until("a new leader", lambda: leader_among([server for server in self.servers if server != leader]))
            time.sleep(HOLD_MS / 1000)
        wait_for_voters(self.servers)


def leader_among(servers: list[Server]) -> Server | None:
    statuses = ((server, server.call("Admin/Status")) for server in servers)
    return next((server for server, status in statuses if status["ready"] and status["node"]["role"] == "leader"), None)


@contextmanager
def frozen(server: Server) -> Iterator[None]:
    os.kill(server.process.pid, signal.SIGSTOP)
    yield
    os.kill(server.process.pid, signal.SIGCONT)


@contextmanager
def killed(server: Server) -> Iterator[None]:
    server.process.kill()
    yield
    server.process.start()


def start_contenders(library: Contenders, fault: str, gateways: list[Server], ids: Iterator[int], rng: random.Random) -> None:
    """Starts two contenders for each of several new locks."""
    for count, timeout_ms, leaves_open, _ in itertools.product([1, 2], [0, SHORT_TIMEOUT_MS], [False, True], range(LOCKS)):
        lock, ports = f"{fault} {next(ids)}", [gateway.port for gateway in gateways[:count]]
        for _ in range(2):
            library.start(Contender(next(ids), lock, ports, timeout_ms, IMPATIENT_MS, leaves_open, rng.randrange(500), HOLD_MS))


def test_no_lock_has_two_holders() -> None:
    rng, ids = random.Random(SEED), itertools.count()
    with ExitStack() as stack:
        libraries = {name: stack.enter_context(closing(Contenders(command))) for name, command in DRIVERS.items()}
        network, rig = stack.enter_context(closing(Network())), stack.enter_context(Rig())
        deployment = Deployment(rig, network)
        gateways = [rig.gateway(deployment.servers) for _ in range(2)]
        for fault in rng.sample(FAULTS, len(FAULTS)):
            for library in libraries.values():
                start_contenders(library, fault, gateways, ids, rng)
            if fault in LEADER_FAULTS:
                deployment.break_leader(fault)
            else:
                with frozen(rng.choice(gateways)):
                    time.sleep(FREEZE_SECONDS[fault])
            # A few contenders wait for an abandoned lock to expire. They also experience the next fault.
            until("most contenders to finish", lambda: all(library.running() <= 8 * LOCKS for library in libraries.values()))
        until("all contenders to finish", lambda: not any(library.running() for library in libraries.values()))

    leader_faults = sum(fault in LEADER_FAULTS for fault in FAULTS)
    print(f"\nseed {SEED}: {leader_faults} leader faults, {len(FAULTS) - leader_faults} gateway freezes")
    for name, library in libraries.items():
        locks, gave_up, overtaken = library.contended_locks(), library.count("gave-up"), library.overtaken()
        print(f"{name}: {len(overtaken)} of {locks} contended locks had two holders; {gave_up} connections timed out")
        for contender in overtaken:
            print(f"  {contender}")
    assert not any(library.overtaken() for library in libraries.values()), "a lock had two holders"
    assert all(library.count("gave-up") for library in libraries.values()), "the faults had no effect"
    if IS_LONG:
        assert leader_faults >= 20 and sum(library.contended_locks() for library in libraries.values()) >= 2_000


@pytest.mark.parametrize(("round_trip_ms", "locks"), [(0, 200), (100, 12)])
def test_without_faults_no_release_or_extension_is_rejected(round_trip_ms: int, locks: int) -> None:
    """There is only one client, because other clients' commands would keep cluster time more accurate."""
    rng = random.Random(SEED)
    with ExitStack() as stack:
        network, rig = stack.enter_context(closing(Network(round_trip_ms / 1000))), stack.enter_context(Rig())
        servers = [replace(server, port=network.proxy(server.port)) for server in Deployment(rig, network).servers]
        home, other = rig.gateway(servers), rig.gateway(servers)
        acquirer, pooled, remote = (stack.enter_context(closing(Connection(gateway.port))) for gateway in [home, home, other])
        # The first release also has to wait for the other gateway to find the leader.
        routes = itertools.cycle([(None, remote), (None, pooled), (None, remote), (remote, remote), (None, remote), (pooled, acquirer)])
        for number, (extender, releaser) in enumerate(itertools.islice(routes, locks * (5 if IS_LONG else 1))):
            lock = f"job-{number}"
            assert acquirer.call("SET", lock, "value", "NX", "PX", 600_000) == OK
            if extender:
                assert extender.call("EVAL", EXTEND, 1, lock, "value", 900_000) == Reply(":", b"1")
            assert releaser.call("EVAL", RELEASE, 1, lock, "value") == Reply(":", b"1")
            # Varies when the next grant falls between two steps of cluster time.
            time.sleep(rng.uniform(0, round_trip_ms / 500))
