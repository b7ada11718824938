"""
A pytest plugin for redis-py's own lock tests, which `test_redis_py.py` runs in a separate process.

Their setup and cleanup use FLUSHDB, FLUSHALL and an unconditional SET, which the gateway rejects. This plugin replaces those three with
commands that it accepts. The locks under test send their commands unchanged.
"""

from typing import Any

import pytest
import redis
import redis.asyncio

#: The only key that the tests use.
KEY = "foo"
CONDITIONS = {"NX", "XX", "IFEQ"}

#: These tests fail if the machine stalls between two commands, some after only 100 ms.
TIMED = {
    "test_context_manager_not_raise_on_release_lock_not_owned_error",
    "test_extend_lock",
    "test_extend_lock_float",
    "test_extend_lock_replace_ttl",
    "test_timeout",
}

Command = tuple[Any, ...]


def emulate(command: Command) -> list[Command]:
    match command:
        case ("FLUSHDB" | "FLUSHALL", *_):
            return [("DEL", KEY)]
        case ("SET", key, _, *options) if CONDITIONS.isdisjoint(options):
            return [("DEL", key), (*command, "NX")]
    return [command]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.name.partition("[")[0] in TIMED:
            item.add_marker("timed")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "timed: depends on the speed of the machine")
    execute: Any = redis.Redis.execute_command
    execute_async: Any = redis.asyncio.Redis.execute_command

    def emulating(client: object, *command: object, **options: object) -> object:
        return [execute(client, *step, **options) for step in emulate(command)][-1]

    async def emulating_async(client: object, *command: object, **options: object) -> object:
        return [await execute_async(client, *step, **options) for step in emulate(command)][-1]

    redis.Redis.execute_command = emulating  # type: ignore[method-assign, assignment]
    redis.asyncio.Redis.execute_command = emulating_async  # type: ignore[method-assign, assignment]
