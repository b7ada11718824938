"""Holders, waiters and watchers in client processes. Each begins before a fault, and tells afterwards what became of it."""

import asyncio
import collections
import math
from collections.abc import Sequence
from dataclasses import dataclass

from raftlock_harness import until_async
from raftlock_harness.namespaces import Host

from .cluster import Cluster
from .driver import Driver

#: Seconds for an event that the cluster has already caused to reach a client.
DELIVERY_LIMIT = 10


@dataclass
class Holders:
    cluster: Cluster
    tokens: dict[tuple[Driver, str], str]

    #: Clients renew after a third of the TTL. Locks are acquired at so many points of that cycle, so that a fault hits one of them
    #: shortly before its renewal.
    PHASES = 3

    @classmethod
    async def start(cls, cluster: Cluster, drivers: Sequence[Driver], ttl: int) -> "Holders":
        tokens = {}
        for phase in range(cls.PHASES):
            if phase:
                await asyncio.sleep(ttl / 3 / cls.PHASES)
            task = f"hold-{phase}"
            for driver in drivers:
                driver.send(task, f"lock {driver.name}/{task} ttl={ttl * 1000}")
            for driver in drivers:
                tokens[driver, task] = (await driver.expect(task, "held")).detail
        return cls(cluster, tokens)

    async def lost(self, among: Sequence[Host] = ()) -> collections.Counter[str]:
        """How many locks each client has lost, in its own view or in the cluster's."""

        async def is_held(driver: Driver, task: str) -> bool:
            driver.send(task, "check")
            if (await driver.next(task)).kind != "valid":
                return False
            lock = await self.cluster.insist("GetLock", {"resourceId": f"{driver.name}/{task}"}, among)
            return [str(holder["fencingToken"]) for holder in lock.get("holders", [])] == [self.tokens[driver, task]]

        held = await asyncio.gather(*(is_held(driver, task) for driver, task in self.tokens))
        return collections.Counter(driver.client for (driver, _), is_kept in zip(self.tokens, held, strict=True) if not is_kept)


@dataclass
class Queue:
    """Waiters for one lock, in a known order."""

    cluster: Cluster
    name: str
    waiters: list[tuple[Driver, str]]

    @classmethod
    async def start(cls, cluster: Cluster, name: str, drivers: Sequence[Driver], rounds: int = 2) -> "Queue":
        """With two rounds, every client has a waiter that others can overtake."""
        queue = cls(cluster, name, [])
        await cluster.lock(name)

        async def has_all() -> bool:
            return bool((await cluster.insist("GetLock", {"resourceId": name})).get("queueLength") == len(queue.waiters))

        for number in range(rounds):
            for driver in drivers:
                queue.waiters.append((driver, f"{name}-{number}"))
                driver.send(f"{name}-{number}", f"lock {name}")
                await until_async(f"{driver.name} waits for {name}", has_all)
        return queue

    async def drain(self, among: Sequence[Host] = ()) -> collections.Counter[str]:
        """Releases the lock, and lets each waiter have it. Returns how many waiters of each client failed or were overtaken."""

        async def token(driver: Driver, task: str) -> float:
            event = await driver.next(task, DELIVERY_LIMIT + len(self.waiters))
            if event.kind != "held":
                return math.inf
            driver.send(task, "release")
            return int(event.detail)

        await self.cluster.unlock(self.name, among)
        tokens = await asyncio.gather(*(token(driver, task) for driver, task in self.waiters))
        places = zip(self.waiters, tokens, range(len(tokens)), strict=True)
        return collections.Counter(driver.client for (driver, _), own, place in places if math.isinf(own) or own > min(tokens[place:]))


@dataclass
class Watchers:
    cluster: Cluster
    drivers: Sequence[Driver]

    @classmethod
    async def start(cls, cluster: Cluster, drivers: Sequence[Driver]) -> "Watchers":
        for driver in drivers:
            driver.send("watch", "watch watched")
            await driver.expect("watch", "state")
        return cls(cluster, drivers)

    async def see_a_change(self, among: Sequence[Host] = ()) -> dict[str, bool]:
        """Acquires the watched lock, and returns which clients report that."""
        token = await self.cluster.lock("watched", among)

        async def sees(driver: Driver) -> tuple[str, bool]:
            while (event := await driver.next("watch", DELIVERY_LIMIT)).kind == "state":
                if event.detail == f"0 {token}":
                    return driver.client, True
            return driver.client, False

        return dict(await asyncio.gather(*map(sees, self.drivers)))
