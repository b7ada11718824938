"""Each library acquires, excludes others, extends and releases. The cluster's own API confirms every step."""

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest
from frameworks import django_app, laravel_app
from libraries import DJANGO_DRIVER, Driver, LockClient, Pottery, RedisPy, RedisPyAsyncio
from raftlock_harness import Cluster, Service
from redis_server import INSTALLED, url

#: Neither expires during a test.
TTL_SECONDS, EXTENDED_SECONDS = 600, 3600


@dataclass(frozen=True)
class Setup:
    gateway: Service
    name: str
    #: For a framework: the Redis that keeps its cache, and the directory of its application.
    cache: Service
    dir: Path


@dataclass(frozen=True)
class Library:
    connect: Callable[[Setup], LockClient]
    #: What the library puts before the lock name.
    prefix: str = ""
    can_extend: bool = True


def laravel(client: str) -> Library:
    def connect(at: Setup) -> LockClient:
        return Driver([*laravel_app(at.dir, client, at.cache, at.gateway), f"drive('{at.name}');"])

    # Laravel 8 cannot extend a lock.
    return Library(connect, "laravel_database_laravel_cache:", can_extend=False)


LIBRARIES = {
    "redis-py-resp2": Library(lambda at: RedisPy(at.gateway, at.name, protocol=2)),
    "redis-py-resp3": Library(lambda at: RedisPy(at.gateway, at.name, protocol=3)),
    "redis-py-asyncio": Library(lambda at: RedisPyAsyncio(at.gateway, at.name)),
    "django-redis": Library(lambda at: Driver([*django_app(at.dir, at.cache, at.gateway), DJANGO_DRIVER.format(name=at.name)]), ":1:"),
    "pottery": Library(lambda at: Pottery(at.gateway, at.name), "redlock:"),
    "laravel-phpredis": laravel("phpredis"),
    "laravel-predis": laravel("predis"),
    "rslock": Library(lambda at: Driver([INSTALLED / "rslock/debug/rslock-driver", url(at.gateway), at.name])),
}


#: rslock waits only 500 ms for a reply, and has no setting for that.
MARKS = {"rslock": [pytest.mark.performance]}


@pytest.mark.parametrize("library", [pytest.param(library, id=id, marks=MARKS.get(id, [])) for id, library in LIBRARIES.items()])
def test_acquire_exclude_extend_release(
    library: Library, name: str, cluster: Cluster, gateway: Service, other_gateway: Service, real_redis: Service, tmp_path: Path
) -> None:
    server, lock_name = cluster[0], library.prefix + name

    def holders() -> list[tuple[int, float]]:
        """The fencing token and remaining seconds of each holder."""
        found = server.call("RaftLock/GetLock", resourceId=lock_name)["holders"]
        return [(int(holder["fencingToken"]), int(holder["remainingMs"]) / 1000) for holder in found]

    def acquire_natively() -> bool:
        return bool(server.call("RaftLock/Lock", resourceId=lock_name, clientId="native", ttlMs=TTL_SECONDS * 1000)["success"])

    with (
        closing(library.connect(Setup(gateway, name, real_redis, tmp_path / "first"))) as first,
        closing(library.connect(Setup(other_gateway, name, real_redis, tmp_path / "second"))) as second,
    ):
        assert first.acquire(TTL_SECONDS)
        [(token, remaining)] = holders()
        assert remaining == pytest.approx(TTL_SECONDS, rel=0.1)
        assert not second.acquire(TTL_SECONDS)
        assert not acquire_natively()

        if library.can_extend:
            first.extend(EXTENDED_SECONDS)
            [(same_token, remaining)] = holders()
            assert same_token == token
            assert remaining == pytest.approx(EXTENDED_SECONDS, rel=0.1)

        first.release()
        assert holders() == []
        assert second.acquire(TTL_SECONDS)
        [(next_token, _)] = holders()
        assert next_token > token
        assert not first.acquire(TTL_SECONDS)
        second.release()

        assert acquire_natively()
        assert not first.acquire(TTL_SECONDS)
