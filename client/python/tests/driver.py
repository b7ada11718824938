"""Lets the common client suite drive `AsyncClient`. Implements `tests/conformance/README.md`, except for `work`."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import logging
import os
import platform
import queue
import sys
import threading
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import raftlock
from raftlock.testing import AsyncStubClient, Server

ERROR_KINDS: dict[type[Exception], str] = {
    raftlock.InvalidArgument: "invalid",
    raftlock.PermissionDenied: "denied",
    raftlock.Unavailable: "unavailable",
    raftlock.LimitReached: "limit",
    raftlock.LockLost: "lost",
}
DURATIONS = {"ttl": "ttl", "wait": "wait", "delay": "lock_delay", "max": "max_hold", "keep": "keep", "period": "period", "gap": "min_gap"}

_printing = threading.Lock()


def say(*words: object) -> None:
    line = " ".join(map(str, words)).replace("\n", " ")
    with _printing:
        sys.stdout.buffer.write(f"{line}\n".encode())
        sys.stdout.buffer.flush()


def joined(items: Iterable[object]) -> str:
    return ",".join(map(str, items)) or "-"


def millis(seconds: float) -> int:
    return int(seconds * 1000)


def parse(words: list[str]) -> dict[str, Any]:
    options: dict[str, Any] = {}
    for key, value in (word.split("=", 1) for word in words):
        match key:
            case "shared":
                options["shared"] = True
            case "stubborn" | "quiet":
                options[key] = True
            case "age":
                options["started_at"] = datetime.now(UTC) - timedelta(milliseconds=int(value))
            case "renew":
                options["auto_renew"] = value != "0"
            case "background":
                options["background_release"] = True
            case "permits":
                options["permits"] = tuple(map(int, value.split("/")))
            case "meta":
                options.setdefault("metadata", {}).update([value.split(":", 1)])
            case _:
                options[DURATIONS[key]] = int(value) / 1000
    return options


class LogLines(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        say("log", record.getMessage())


class BlockableLog(logging.Handler):
    is_blocked = False

    def emit(self, record: logging.LogRecord) -> None:
        if self.is_blocked:
            threading.Event().wait()


def print_event(mode: str, event: raftlock.LockEvent) -> None:
    if mode == "block":
        threading.Event().wait()
    hold = [joined(event.names), event.token]
    fields: dict[str, list[object]] = {
        "acquired": [*hold, millis(event.waited)],
        "released": [*hold, millis(event.held)],
        "lost": [*hold, millis(event.held), event.cause, event.detail],
        "failed": [joined(event.names), millis(event.waited), event.failure],
        "skipped": [*event.names],
        "failover": [event.endpoint, event.detail],
    }
    say("event", event.kind, *fields[event.kind])
    if mode == "throw":
        raise RuntimeError("DRIVER_EVENTS asks for this exception")


def client_settings() -> dict[str, Any]:
    durations = {"TTL": "default_ttl", "MAX_HOLD": "default_max_hold", "CONNECT_TIMEOUT": "connect_timeout"}
    settings: dict[str, Any] = {key: int(ms) / 1000 for name, key in durations.items() if (ms := os.environ.get(f"DRIVER_{name}"))}
    if directory := os.environ.get("DRIVER_TLS_PEM"):
        settings["tls_ca_pem"] = Path(directory, "ca.crt").read_text()
        settings["tls_identity_pem"] = (Path(directory, "tls.crt").read_bytes(), Path(directory, "tls.key").read_bytes())
    if "DRIVER_TLS_SYSTEM" in os.environ:
        settings["tls_system_roots"] = True
    return settings


class WorkFailed(Exception):
    pass


class Driver:
    def __init__(self, endpoints: str | None) -> None:
        self.loop = asyncio.get_running_loop()
        self.held: dict[str, raftlock.AsyncGuard] = {}
        self.tasks: dict[str, asyncio.Task[None]] = {}
        self.orders: dict[str, asyncio.Future[str]] = {}
        # Only the event tells when the last run of a skipped job started.
        self.skips: asyncio.Queue[raftlock.LockEvent] = asyncio.Queue()
        settings = {**client_settings(), "on_event": self.hook}
        self.client = AsyncStubClient(**settings) if "DRIVER_STUB" in os.environ else raftlock.AsyncClient(endpoints, **settings)
        # A task cannot ignore its cancellation without noticing it, so stubborn work runs on threads.
        self.blocking_client = raftlock.Client(endpoints, **client_settings())
        self.stubborn: dict[str, queue.Queue[str]] = {}

    def hook(self, event: raftlock.LockEvent) -> None:
        if event.kind == "skipped":
            self.loop.call_soon_threadsafe(self.skips.put_nowait, event)
        if mode := os.environ.get("DRIVER_EVENTS"):
            print_event(mode, event)

    async def execute(self, key: str, command: list[str]) -> None:
        try:
            await self.run(key, command)
        except raftlock.NotAcquired:
            say(key, "busy")
        except raftlock.AlreadyDone:
            say(key, "done")
        except (raftlock.RaftLockError, OSError) as error:
            say(key, "error", next((kind for base, kind in ERROR_KINDS.items() if isinstance(error, base)), "other"), error)

    async def run(self, key: str, command: list[str]) -> None:
        client = self.client
        match command:
            case ["lock", names, *words]:
                await self.lock(key, client.lock(*names.split(","), **parse(words)))
            case ["block" | "once" | "every" | "lead" as kind, name, *words]:
                options = parse(words)
                if options.pop("stubborn", False):
                    self.stubborn[key] = queue.Queue()
                    threading.Thread(target=self.stubborn_job, args=(key, kind, name, options), daemon=True).start()
                else:
                    await self.job(key, kind, name, options)
            case ["client", "close"]:
                await asyncio.gather(client.close(), asyncio.to_thread(self.blocking_client.close))
                say(key, "closed")
            case ["client", "block-log"]:
                BlockableLog.is_blocked = True
                say(key, "blocked")
            case ["finish" | "fail" as order] if key in self.stubborn:
                self.stubborn[key].put(order)
            case ["cancel"]:
                self.tasks[key].cancel()
            case ["finish" | "fail" as order]:
                if (waiting := self.orders.pop(key, None)) and not waiting.done():
                    waiting.set_result(order)
            case ["get", name]:
                lock = await client.get(name)
                say(key, "state", lock.queue_length, joined(holder.token for holder in lock.holders))
            case ["watch", name]:
                async for lock in client.watch(name):
                    say(key, "state", lock.queue_length, joined(holder.token for holder in lock.holders))
            case ["watchall", prefix]:
                async for lock in client.watch(prefix=prefix):
                    say(key, "change", lock.name, joined(holder.token for holder in lock.holders))
            case ["list", prefix]:
                say(key, "locks", joined(f"{one.name}={one.token or 0}" for one in await client.list(prefix)))
            case ["revoke", name, token, reason]:
                say(key, "revocation", str(await client.revoke(name, int(token), reason) > 0).lower())
            case ["holds", name, token]:
                say(key, "holds", str(await client.holds(name, int(token))).lower())
            case ["starve", ms]:
                say(key, "starving renews")
                # A call through `PyDLL` keeps the GIL.
                ctypes.PyDLL(None).usleep(int(ms) * 1000)
                say(key, "recovered")
            case ["stub", order, name]:
                getattr(client, order)(name)
                say(key, "stubbed")
            case _:
                say(key, await self.run_on_guard(self.held[key], command))

    async def run_on_guard(self, guard: raftlock.AsyncGuard, command: list[str]) -> str:
        match command:
            case ["check"]:
                return "valid" if guard.held else "invalid"
            case ["remaining"]:
                return f"remaining {millis(guard.remaining)}"
            case ["extend", ms]:
                await guard.extend(int(ms) / 1000)
                return "extended"
            case ["annotate", entry]:
                await guard.annotate(parse([f"meta={entry}"])["metadata"])
                return "annotated"
            case ["mark", ms]:
                await guard.finish(int(ms) / 1000)
                return "marked"
            case ["release"]:
                with contextlib.suppress(raftlock.RaftLockError):
                    await guard.release()
                return "released"
            case _:
                return f"error other unknown command {command}"

    def allow_cancel(self, key: str) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.tasks[key] = task

    async def lock(self, key: str, lock: raftlock.AsyncLock) -> None:
        self.allow_cancel(key)
        try:
            guard = self.held[key] = await lock
        except asyncio.CancelledError:
            say(key, "cancelled")
            return
        say(key, "held", guard.token)
        revoked = asyncio.create_task(self.report_revocation(key, guard))
        await guard.lost()
        revoked.cancel()
        self.report_loss(key, guard)

    async def report_revocation(self, key: str, guard: raftlock.AsyncGuard) -> None:
        with contextlib.suppress(raftlock.LockLost):
            say(key, "revoked", *await guard.revoked())

    def report_loss(self, key: str, guard: raftlock.AsyncGuard) -> None:
        try:
            guard.check()
        except raftlock.LockLost as lost:
            if lost.cause not in ("released", "closed"):
                say(key, "lost", lost.cause)

    async def job(self, key: str, kind: str, name: str, options: dict[str, Any]) -> None:
        self.allow_cancel(key)
        work = self.quiet_work if options.pop("quiet", False) else self.work
        try:
            if kind == "lead":
                await self.client.lock(name, **options).lead(lambda guard: self.term(key, guard))
                say(key, "ran")
            elif kind == "block":
                async with self.client.lock(*name.split(","), **options) as guard:
                    await self.work(key, guard)
                say(key, "ran")
            elif await getattr(self.client, kind)(name, lambda guard: work(key, guard), **options):
                say(key, "ran")
            elif kind == "once":
                say(key, "done")
            else:
                while (skip := await self.skips.get()).names != (name,):
                    pass
                say(key, "done", millis(skip.last_run or 0))
        except WorkFailed:
            say(key, "failed")
        except raftlock.MayRunAgain:
            say(key, "unsure")
        except (asyncio.CancelledError, raftlock.ClientClosed):
            say(key, "cancelled")
        except raftlock.LockLost as lost:
            say(key, "cancelled" if lost.cause == "closed" else "unsure")

    def stubborn_job(self, key: str, kind: str, name: str, options: dict[str, Any]) -> None:
        def work(guard: raftlock.Guard) -> None:
            say(key, "working", guard.token)
            self.stubborn[key].get()

        try:
            if kind == "lead":
                self.blocking_client.lock(name, **options).lead(work)
            elif kind == "block":
                with self.blocking_client.lock(*name.split(","), **options) as guard:
                    work(guard)
            else:
                getattr(self.blocking_client, kind)(name, work, **options)
            say(key, "ran")
        except raftlock.LockLost:
            say(key, "unsure")

    async def term(self, key: str, guard: raftlock.AsyncGuard) -> None:
        try:
            await self.work(key, guard)
        finally:
            self.report_loss(key, guard)

    async def quiet_work(self, key: str, guard: raftlock.AsyncGuard) -> None:
        with contextlib.suppress(asyncio.CancelledError):
            await self.work(key, guard)

    async def work(self, key: str, guard: raftlock.AsyncGuard) -> None:
        order = self.orders[key] = self.loop.create_future()
        say(key, "working", guard.token)
        if await order == "fail":
            raise WorkFailed


async def serve(endpoints: str | None) -> None:
    driver = Driver(endpoints)
    running: set[asyncio.Task[None]] = set()
    # Its one thread starts here, so that commands arrive even at the thread limit.
    reader = ThreadPoolExecutor(1)
    await driver.loop.run_in_executor(reader, say, "-", f"ready {platform.python_version()}")
    while line := await driver.loop.run_in_executor(reader, sys.stdin.buffer.readline):
        key, *command = line.decode().split()
        if command == ["client", "exit"]:
            return
        task = asyncio.create_task(driver.execute(key, command))
        running.add(task)
        task.add_done_callback(running.discard)
    await asyncio.gather(*(guard.release() for guard in driver.held.values()), return_exceptions=True)
    await driver.client.close()


def main() -> None:
    logging.getLogger("raftlock").addHandler(LogLines() if "DRIVER_EVENTS" in os.environ else logging.NullHandler())
    if level := os.environ.get("DRIVER_LOG"):
        logging.basicConfig(handlers=[BlockableLog()], level=logging.DEBUG if level == "all" else logging.INFO)
    with Server() if "DRIVER_FIXTURE" in os.environ else contextlib.nullcontext() as server:
        asyncio.run(serve(server.endpoints if server else None))


if __name__ == "__main__":
    main()
