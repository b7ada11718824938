"""
Runs one redis-py program on Redis and on RaftLock, crashes a server, and counts the locks that get a second holder.

Workers acquire distinct locks and never release them. After the crash, a second client tries to acquire every lock that was granted.
"""

import argparse
import signal
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import count

import redis
from raftlock_harness import Process, Rig, until
from raftlock_harness.resp import Connection
from redis.sentinel import Sentinel
from redis_server import ask, start_redis

WORKERS = 8
#: Each worker pauses this long between locks, so that both systems get the same load: at most 100 locks per second.
PAUSE_SECONDS = 0.08
LOCKS_BEFORE_CRASH, LOCKS_AFTER_CRASH = 200, 50
#: Much longer than a trial, so that no lock expires.
TTL_SECONDS = 600


@dataclass(frozen=True)
class Deployment:
    #: Where the program asks for the primary's address: the sentinels, or the gateways.
    ports: list[int]
    #: The processes on the host that crashes.
    victims: list[Process]


def redis_with_sentinels(rig: Rig) -> Deployment:
    """A primary, two replicas and three sentinels, with default persistence. Only the waits for a sync and a failover are shortened."""
    primary = start_redis(rig, "repl-diskless-sync-delay 0")
    for _ in range(2):
        start_redis(rig, f"replicaof 127.0.0.1 {primary.port}\nrepl-diskless-sync-delay 0")
    with closing(Connection(primary.port)) as client:
        until("two replicas are in sync", lambda: client.call("SET", "ready", 1) and int(client.call("WAIT", 2, 500)) == 2)
    config = f"""
        sentinel monitor mymaster 127.0.0.1 {primary.port} 2
        sentinel down-after-milliseconds mymaster 1000
        sentinel failover-timeout mymaster 3000"""
    ports = [start_redis(rig, config, "--sentinel").port for _ in range(3)]

    def knows_two(port: int, kind: str) -> bool:
        return len(ask(port, "SENTINEL", kind, "mymaster").items or ()) == 2

    until("the sentinels know each other", lambda: all(knows_two(port, kind) for port in ports for kind in ("SENTINELS", "REPLICAS")))
    return Deployment(ports, [primary.process])


def raftlock_with_gateways(rig: Rig) -> Deployment:
    """Three servers, each with a gateway. The program starts on the leader's gateway, which crashes along with the leader."""
    cluster = rig.cluster()
    cluster.wait_for_voters()
    leader = cluster.index(cluster.leader())
    servers = cluster[leader:] + cluster[:leader]
    gateways = [rig.gateway(servers[n:] + servers[:n]) for n in range(3)]
    return Deployment([gateway.port for gateway in gateways], [servers[0].process, gateways[0].process])


def kill(victims: list[Process]) -> None:
    for process in victims:
        process.kill()


def kill_and_restart(victims: list[Process]) -> None:
    kill(victims)
    for process in victims:
        process.start()


def connect(ports: list[int]) -> redis.Redis:
    sentinel = Sentinel([("127.0.0.1", port) for port in ports], socket_timeout=6)
    client: redis.Redis = sentinel.master_for("mymaster")
    return client


def acquire(client: redis.Redis, name: str) -> bool:
    return bool(client.lock(name, timeout=TTL_SECONDS).acquire(blocking=False))


def trial(deploy: Callable[[Rig], Deployment], crash: Callable[[list[Process]], None]) -> tuple[int, int]:
    """Returns how many locks got a second holder, and how many were granted."""
    held: list[str] = []
    stop = threading.Event()

    def work(ports: list[int], worker: int) -> None:
        client, orders = connect(ports), count()
        while not stop.wait(PAUSE_SECONDS):
            name = f"order:{worker}:{next(orders)}"
            # A failed request grants nothing, so it does not count.
            with suppress(redis.RedisError):
                if acquire(client, name):
                    held.append(name)

    with Rig() as rig, ThreadPoolExecutor(WORKERS) as pool:
        deployment, started = deploy(rig), time.monotonic()
        workers = [pool.submit(work, deployment.ports, worker) for worker in range(WORKERS)]
        try:
            until("the first locks are granted", lambda: len(held) >= LOCKS_BEFORE_CRASH)
            crash(deployment.victims)
            before = len(held)
            until("locks are granted after the crash", lambda: len(held) >= before + LOCKS_AFTER_CRASH)
        finally:
            stop.set()
        for worker in workers:
            worker.result()
        second_client = connect(deployment.ports)
        granted_twice = sum(acquire(second_client, name) for name in held)
        assert time.monotonic() - started < TTL_SECONDS, "the first locks may have expired"
        return granted_twice, len(held)


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests/external/redis/experiment", description=__doc__)
    parser.add_argument("--trials", type=int, default=3, help="trials per system and fault (default: 3)")
    trials = parser.parse_args().trials
    if trials < 1:
        parser.error(f"--trials must be at least 1, got {trials}")
    # Exiting through an exception lets the rig kill its servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    print("Locks that got a second holder:")
    for fault, crash in (("killed", kill), ("killed and restarted", kill_and_restart)):
        for system, deploy in (("Redis", redis_with_sentinels), ("RaftLock", raftlock_with_gateways)):
            twice, granted = zip(*(trial(deploy, crash) for _ in range(trials)))
            print(f"{fault:22}{system:10}{sum(twice)} of {sum(granted)}   (per trial: {', '.join(map(str, twice))})", flush=True)


if __name__ == "__main__":
    main()
