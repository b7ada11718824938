"""Load through a Python lock library: `load.py threads|asyncio|kazoo|pottery`. README.md describes the commands."""

import asyncio
import os
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack
from functools import cache
from importlib import import_module
from time import monotonic, sleep

#: Returns a caller's lock, by the caller's number.
Locks = Callable[[int], AbstractContextManager[object]]


def connect(library: str, endpoints: str, names: list[str], stack: ExitStack) -> Locks:
    """Imports only the library that is measured. The other libraries' lock objects are reusable, so each caller keeps one."""
    if library == "kazoo":
        zookeeper = import_module("kazoo.client").KazooClient(endpoints)
        zookeeper.start()
        stack.callback(zookeeper.close)
        stack.callback(zookeeper.stop)
        return cache(lambda caller: zookeeper.Lock(f"/kazoo/{names[caller]}"))
    if library == "pottery":
        redis, redlock = import_module("redis").Redis, import_module("pottery").Redlock
        masters = {stack.enter_context(redis.from_url(f"redis://{each}", max_connections=4096)) for each in endpoints.split(",")}
        return cache(lambda caller: redlock(key=names[caller], masters=masters, auto_release_time=30))
    import raftlock

    max_hold = float(os.environ.get("LOAD_MAX_HOLD_SECS", "inf"))
    client = stack.enter_context(raftlock.Client(endpoints, default_max_hold=max_hold))
    return lambda caller: client.lock(names[caller])


def with_threads(lock: Locks, workload: str, names: list[str], seconds: float) -> tuple[int, float]:
    def caller(number: int, deadline: float) -> int:
        done = 0
        # Even a late thread completes a pair, so that the lead-in sets up every lock.
        while not done or monotonic() < deadline:
            with lock(number):
                done += 1
        return done

    def pairs(seconds: float) -> int:
        return sum(threads.map(caller, range(len(names)), [monotonic() + seconds] * len(names)))

    with ThreadPoolExecutor(len(names)) as threads:
        if workload == "block":
            with lock(0):
                print("start", flush=True)
                sleep(seconds)
            return 1, seconds
        pairs(seconds / 10)
        print("start", flush=True)
        began = monotonic()
        return pairs(seconds), monotonic() - began


async def with_asyncio(workload: str, endpoint: str, names: list[str], seconds: float) -> tuple[int, float]:
    import raftlock

    async def caller(name: str, deadline: float) -> int:
        done = 0
        while monotonic() < deadline:
            async with client.lock(name):
                done += 1
        return done

    async def pairs(seconds: float) -> int:
        deadline = monotonic() + seconds
        return sum(await asyncio.gather(*(caller(name, deadline) for name in names)))

    async with raftlock.AsyncClient(endpoint) as client:
        if workload == "block":
            async with client.lock(names[0]):
                print("start", flush=True)
                await asyncio.sleep(seconds)
            return 1, seconds
        await pairs(seconds / 10)
        print("start", flush=True)
        began = monotonic()
        return await pairs(seconds), monotonic() - began


def main() -> None:
    library, kept_clients = sys.argv[1], ExitStack()
    kept: dict[tuple[str, str], Locks] = {}
    for workload, count, seconds, endpoints in map(str.split, sys.stdin):
        names = [f"bench-{caller}" if workload in ("pairs", "kept") else "bench-hot" for caller in range(int(count))]
        if workload == "close":
            kept_clients.close()
            kept.clear()
            result = 0, 0.0
        elif workload == "kept":
            if (count, endpoints) not in kept:
                kept[count, endpoints] = connect(library, endpoints, names, kept_clients)
            result = with_threads(kept[count, endpoints], workload, names, float(seconds))
        elif library == "asyncio":
            result = asyncio.run(with_asyncio(workload, endpoints, names, float(seconds)))
        else:
            with ExitStack() as stack:
                result = with_threads(connect(library, endpoints, names, stack), workload, names, float(seconds))
        print(*result, flush=True)


if __name__ == "__main__":
    main()
