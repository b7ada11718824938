"""Load through the Python package: `load.py threads|asyncio`. README.md describes the commands."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from time import monotonic

import raftlock


def with_threads(endpoint: str, names: list[str], seconds: float) -> None:
    def caller(name: str, deadline: float) -> int:
        done = 0
        while monotonic() < deadline:
            with client.lock(name):
                done += 1
        return done

    def pairs(seconds: float) -> int:
        return sum(threads.map(caller, names, [monotonic() + seconds] * len(names)))

    with raftlock.Client(endpoint) as client, ThreadPoolExecutor(len(names)) as threads:
        pairs(seconds / 10)
        print("start", flush=True)
        began = monotonic()
        result = pairs(seconds), monotonic() - began
    print(*result, flush=True)


async def with_asyncio(endpoint: str, names: list[str], seconds: float) -> None:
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
        await pairs(seconds / 10)
        print("start", flush=True)
        began = monotonic()
        result = await pairs(seconds), monotonic() - began
    print(*result, flush=True)


def main() -> None:
    for workload, count, seconds, endpoint in map(str.split, sys.stdin):
        names = ["bench-hot" if workload == "hot" else f"bench-{caller}" for caller in range(int(count))]
        if sys.argv[1] == "threads":
            with_threads(endpoint, names, float(seconds))
        else:
            asyncio.run(with_asyncio(endpoint, names, float(seconds)))


if __name__ == "__main__":
    main()
