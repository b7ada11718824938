"""Replays the commands of libraries that the suite does not install. The scripts are equivalent to theirs."""

from collections.abc import Iterator
from contextlib import closing

import pytest
from raftlock_harness import Cluster, Rig, Service, until
from raftlock_harness.resp import OK, Connection, Reply, Word

NIL, ZERO, ONE = Reply("$"), Reply(":", b"0"), Reply(":", b"1")

RELEASE = "return redis.call('get', KEYS[1]) == ARGV[1] and redis.call('del', KEYS[1]) or 0"
RENEW = "return redis.call('get', KEYS[1]) == ARGV[1] and redis.call('pexpire', KEYS[1], ARGV[2]) or 0"
REFRESH = """
local key, owner, seconds = KEYS[1], ARGV[1], tonumber(ARGV[2])
if redis.call('get', key) ~= owner then return 0 end
if seconds <= 0 then redis.call('persist', key) return 1 end
return redis.call('expire', key, ARGV[2])"""


@pytest.fixture
def client(gateway: Service) -> Iterator[Connection]:
    with closing(Connection(gateway.port)) as connection:
        yield connection


def has_lease(cluster: Cluster, name: str, seconds: int) -> bool:
    [holder] = cluster[0].call("RaftLock/GetLock", resourceId=name)["holders"]
    return bool(int(holder["remainingMs"]) / 1000 == pytest.approx(seconds, rel=0.1))


def test_stackexchange_redis(client: Connection, cluster: Cluster, name: str) -> None:
    """Recorded from version 2.10.1."""
    handshake: list[tuple[Word, ...]] = [
        ("CLIENT", "SETNAME", "host(SE.Redis-v2.10.1.0)"),
        ("CLIENT", "SETINFO", "lib-name", "SE.Redis"),
        ("CLIENT", "SETINFO", "lib-ver", "2.10.1.0"),
        ("CLIENT", "ID"),
        ("CONFIG", "GET", "slave-read-only"),
        ("CONFIG", "GET", "databases"),
        ("SENTINEL", "MASTERS"),
        ("INFO", "replication"),
        ("INFO", "server"),
        ("CLUSTER", "NODES"),
        ("GET", "__Booksleeve_TieBreak"),
        ("ECHO", b"\xcb\x81tracer"),
    ]
    *_, replication, server, _, tie_breaker, tracer = client.pipeline(handshake)
    lines = b"".join(info.data or b"" for info in (replication, server)).decode().splitlines()
    info = dict(line.split(":", 1) for line in lines if ":" in line)
    # With an older version, the library extends and releases in a transaction.
    assert [int(part) for part in info["redis_version"].split(".")] >= [8, 4]
    assert (info["role"], info["redis_mode"], tie_breaker, tracer.data) == ("master", "standalone", NIL, b"\xcb\x81tracer")
    assert client.call("PING").data == b"PONG"

    # LockTake and LockQuery
    assert client.call("SET", name, "mine", "EX", 1200, "NX") == OK
    assert client.call("SET", name, "other", "EX", 1200, "NX") == NIL
    assert client.call("GET", name).data == b"mine"
    # LockExtend
    assert client.call("SET", name, "mine", "PX", 600_500, "IFEQ", "mine") == OK
    assert has_lease(cluster, name, 600)
    assert client.call("SET", name, "mine", "EX", 2400, "IFEQ", "mine") == OK
    assert client.call("SET", name, "other", "EX", 1200, "IFEQ", "other") == NIL
    assert has_lease(cluster, name, 2400)
    # LockRelease
    assert [client.call("DELEX", name, "IFEQ", value) for value in ("other", "mine", "mine")] == [ZERO, ONE, ZERO]


@pytest.mark.parametrize("safe_update", [False, True], ids=["default", "safeUpdate"])
def test_shedlock_keeps_a_lock_only_for_lock_at_least_for(safe_update: bool, client: Connection, cluster: Cluster, name: str) -> None:
    """Recorded from version 7.9 with Jedis."""
    key = f"job-lock:default:{name}"
    first, second = (f"ADDED:2026-01-01T00:00:00.000Z@host:{run}" for run in range(2))

    def lock(value: str) -> bool:
        return client.call("SET", key, value, "NX", "PX", 1_200_000) == OK

    def keep_for(value: str, ms: int) -> bool:
        """`extend`, or `unlock` before `lockAtLeastFor` has passed."""
        if safe_update:
            return client.call("EVAL", RENEW, 1, key, value, ms) == ONE
        return client.call("SET", key, value, "XX", "PX", ms) == OK

    assert lock(first) and keep_for(first, 968)
    until("the next run acquires the lock", lambda: lock(second))
    assert keep_for(second, 2_400_000) and has_lease(cluster, key, 2400)
    assert not lock(first)
    assert (client.call("EVAL", RELEASE, 1, key, second) if safe_update else client.call("DEL", key)) == ONE


def test_laravel_refresh(rig: Rig, cluster: Cluster, name: str) -> None:
    """Derived from the behavior of `Lock::refresh`, which Laravel 8 does not have. Without a timeout, it sends `PERSIST`."""
    gateway = rig.gateway(cluster, "--ttl-if-missing", "1h")
    with closing(Connection(gateway.port)) as client:
        assert client.call("SET", name, "owner", "EX", 1200, "NX") == OK
        for seconds, lease in [(600, 600), (2400, 2400), (0, 3600)]:
            assert client.call("EVAL", REFRESH, 1, name, "owner", seconds) == ONE
            assert client.call("EVAL", REFRESH, 1, name, "other", 60) == ZERO
            assert has_lease(cluster, name, lease)
        assert client.call("EVAL", RELEASE, 1, name, "owner") == ONE

        assert client.call("SETNX", name, "owner") == ONE
        assert client.call("EVAL", REFRESH, 1, name, "owner", 0) == ONE
        assert has_lease(cluster, name, 3600)
