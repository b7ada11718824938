"""Runs the asyncio recipe. ../worker.py describes the protocol."""

import asyncio
import sys
from os import environ
from typing import Any
from urllib.parse import urlsplit

import asyncpg
import raftlock
from payments import NoSuchPayment, TooOld, pay, sweep

ERRORS = {raftlock.NotAcquired: "busy", NoSuchPayment: "no such payment", TooOld: "too old"}


async def charge(key: str, cents: int) -> Any:
    reader, writer = await asyncio.open_connection("127.0.0.1", urlsplit(environ["PROVIDER"]).port)
    try:
        writer.write(f"POST /{cents}/{key} HTTP/1.0\r\n\r\n".encode())
        response = await reader.read()
        return response if "RAW_RESPONSE" in environ else response.endswith(b"approved")
    finally:
        writer.close()


async def main() -> None:
    locks = raftlock.AsyncClient(default_ttl=int(environ["TTL"]))
    pool = await asyncpg.create_pool(min_size=1, max_size=int(environ["POOL"]))
    if "IN_TRANSACTION" in environ:
        pool = await pool.acquire()
        await pool.execute("BEGIN")

    async def execute(number: str, command: str) -> None:
        try:
            result = await (sweep(locks, pool, charge) if command == "sweep" else pay(locks, pool, charge, int(command)))
        except Exception as error:  # noqa: BLE001
            result = ERRORS.get(type(error), f"error: {error!r}")
        print(number, result or "swept", flush=True)

    async with asyncio.TaskGroup() as tasks:
        while line := await asyncio.to_thread(sys.stdin.readline):
            tasks.create_task(execute(*line.split()))


asyncio.run(main())
