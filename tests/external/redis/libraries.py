"""One lock client per library, behind a common interface. The libraries are unchanged, and each client has its own connection."""

import asyncio
import subprocess
from collections.abc import Sequence
from typing import Protocol

import pottery
import redis
import redis.asyncio
from raftlock_harness import WAIT_SECONDS, Service, environment
from redis_server import url


class LockClient(Protocol):
    def acquire(self, seconds: int) -> bool:
        """Tries to acquire the lock without waiting."""

    def extend(self, seconds: int) -> None:
        """Sets the TTL of the held lock."""

    def release(self) -> None: ...

    def close(self) -> None: ...


class RedisPy:
    def __init__(self, gateway: Service, name: str, protocol: int) -> None:
        self._redis = redis.Redis.from_url(url(gateway), protocol=protocol)
        self._lock = self._redis.lock(name)

    def acquire(self, seconds: int) -> bool:
        self._lock.timeout = seconds
        return bool(self._lock.acquire(blocking=False))

    def extend(self, seconds: int) -> None:
        assert self._lock.extend(seconds, replace_ttl=True)

    def release(self) -> None:
        self._lock.release()

    def close(self) -> None:
        self._redis.close()


class RedisPyAsyncio:
    def __init__(self, gateway: Service, name: str) -> None:
        self._runner = asyncio.Runner()
        self._redis = redis.asyncio.Redis.from_url(url(gateway))
        self._lock = self._redis.lock(name)

    def acquire(self, seconds: int) -> bool:
        self._lock.timeout = seconds
        return bool(self._runner.run(self._lock.acquire(blocking=False)))

    def extend(self, seconds: int) -> None:
        async def extend() -> bool:
            return await self._lock.extend(seconds, replace_ttl=True)

        assert self._runner.run(extend())

    def release(self) -> None:
        async def release() -> None:
            await self._lock.release()

        self._runner.run(release())

    def close(self) -> None:
        self._runner.run(self._redis.aclose())
        self._runner.close()


class Pottery:
    def __init__(self, gateway: Service, name: str) -> None:
        self._redis = redis.Redis.from_url(url(gateway))
        self._lock = pottery.Redlock(key=name, masters={self._redis}, raise_on_redis_errors=True)

    def acquire(self, seconds: int) -> bool:
        self._lock.auto_release_time = seconds
        return bool(self._lock.acquire(blocking=False))

    def extend(self, seconds: int) -> None:
        self._lock.auto_release_time = seconds
        self._lock.extend()

    def release(self) -> None:
        self._lock.release()

    def close(self) -> None:
        self._redis.close()


class Driver:
    """A library in another process, which reads one command per line and responds with `true` or `false`."""

    def __init__(self, command: Sequence[object]) -> None:
        words = [str(word) for word in command]
        self._process = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment())

    def _send(self, command: str) -> bool:
        assert self._process.stdin and self._process.stdout
        print(command, file=self._process.stdin, flush=True)
        response = self._process.stdout.readline()
        assert response in ("true\n", "false\n"), f"{command}: {response}"
        return response == "true\n"

    def acquire(self, seconds: int) -> bool:
        return self._send(f"acquire {seconds}")

    def extend(self, seconds: int) -> None:
        assert self._send(f"extend {seconds}")

    def release(self) -> None:
        assert self._send("release")

    def close(self) -> None:
        self._process.communicate(timeout=WAIT_SECONDS)


#: The driver for django-redis, which runs in the application's `manage.py shell`.
DJANGO_DRIVER = """
import sys
from django.core.cache import caches

for line in sys.stdin:
    match line.split():
        case ["acquire", seconds]:
            lock = caches["locks"].lock({name!r}, timeout=int(seconds))
            succeeded = lock.acquire(blocking=False)
        case ["extend", seconds]:
            succeeded = lock.extend(int(seconds), replace_ttl=True)
        case ["release"]:
            lock.release()
            succeeded = True
    print(str(succeeded).lower(), flush=True)
"""
