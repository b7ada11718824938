"""Load through a Python lock library: `load.py threads|asyncio|kazoo|pottery`. README.md describes the commands."""

import asyncio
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

    client = stack.enter_context(raftlock.Client(endpoints))
    return lambda caller: client.lock(names[caller])


def with_threads(library: str, workload: str, endpoints: str, names: list[str], seconds: float) -> tuple[int, float]:
    def caller(number: int, deadline: float) -> int:
        done = 0
        # Even a late thread completes a pair, so that the lead-in sets up every lock.
        while not done or monotonic() < deadline:
            with lock(number):
                done += 1
        return done

    def pairs(seconds: float) -> int:
        return sum(threads.map(caller, range(len(names)), [monotonic() + seconds] * len(names)))

    with ExitStack() as stack, ThreadPoolExecutor(len(names)) as threads:
        lock = connect(library, endpoints, names, stack)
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
    for workload, count, seconds, endpoints in map(str.split, sys.stdin):
        names = [f"bench-{caller}" if workload == "pairs" else "bench-hot" for caller in range(int(count))]
        command = workload, endpoints, names, float(seconds)
        print(*(asyncio.run(with_asyncio(*command)) if sys.argv[1] == "asyncio" else with_threads(sys.argv[1], *command)), flush=True)


if __name__ == "__main__":
    main()
