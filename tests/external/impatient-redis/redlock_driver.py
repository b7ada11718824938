"""Runs redlock-py contenders. See contenders.py for the protocol."""

import json
import logging
import random
import socket
import sys
import threading
import time
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from queue import SimpleQueue
from typing import Any

import redis
from contenders import Contender
from redlock import Redlock  # type: ignore[import-untyped]

#: The same as redsync's default.
TTL_MS = 8_000

#: The shortest lease.
SHORTER_TTL_MS = 1_000
#: With the retry delay, this exceeds the 200 ms that the guide asks for.
SHORTEN_TIMEOUT_MS = 200
#: The same as redis-py's default.
DEFAULT_TIMEOUT_MS = 5_000

RENEW = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('pexpire', KEYS[1], ARGV[2]) end return 0"

#: Goes with a short timeout. The same as redsync's shortest.
SHORT_RETRY_DELAY_SECONDS = 0.05

#: Goes with a short timeout. Like older versions of redis-py, this sends a release to a frozen gateway instead of timing out before it.
NO_HANDSHAKE = {"protocol": 2, "driver_info": None}

BACKOFF_SECONDS_MAX = 4

#: Orders the events of all contenders.
OUTPUT = threading.RLock()

#: By lock name.
RIVAL_HAS_STARTED: dict[str, threading.Event] = {}


def report(contender: Contender, event: str) -> None:
    with OUTPUT:
        print(f"{contender.id} {event}", flush=True)


class BalancedConnection(redis.Connection):
    """Chooses a gateway each time it connects, like a load balancer."""

    def __init__(self, contender: Contender, left_open: ExitStack, **options: Any) -> None:
        super().__init__(host="127.0.0.1", **options)  # type: ignore[no-untyped-call]
        self._contender, self._left_open, self._has_connected = contender, left_open, False

    def _connect(self) -> socket.socket:
        if self._has_connected:
            report(self._contender, "gave-up")
        self.port, self._has_connected = random.choice(self._contender.ports), True
        connected: socket.socket = super()._connect()  # type: ignore[no-untyped-call]
        if not self._contender.leaves_open:
            return connected
        timeout, lingering = connected.gettimeout(), LingeringSocket(fileno=connected.detach())
        lingering.settimeout(timeout)
        self._left_open.enter_context(socket.socket(fileno=socket.dup(lingering.fileno())))
        return lingering


class LingeringSocket(socket.socket):
    """Its connection stays open for as long as a duplicate of it does."""

    def shutdown(self, how: int) -> None:
        pass


class SharedConnection:
    """Pipelines the commands of many callers, like ioredis, Lettuce and StackExchange.Redis. Stays open when a caller gives up."""

    def __init__(self, port: int) -> None:
        options: dict[str, Any] = {"host": "127.0.0.1", "port": port, "socket_timeout": None, **NO_HANDSHAKE}
        self._connection: Any = redis.Connection(**options)  # type: ignore[no-untyped-call]
        self._connection.connect()  # type: ignore[no-untyped-call]
        self._sending = threading.Lock()
        self._replies: SimpleQueue[Future[object]] = SimpleQueue()
        self._last: Future[object] | None = None
        threading.Thread(target=self._read, daemon=True).start()

    def send(self, *words: object) -> tuple[Future[object], bool]:
        """Returns the reply, and whether an earlier command is still waiting for its own."""
        reply: Future[object] = Future()
        with self._sending:
            is_pipelined, self._last = self._last is not None and not self._last.done(), reply
            self._connection.send_command(*words)
            self._replies.put(reply)
        return reply, is_pipelined

    def _read(self) -> None:
        while True:
            reply = self._replies.get()
            try:
                reply.set_result(self._connection.read_response())
            except redis.ResponseError as error:
                reply.set_exception(error)


#: By port.
SHARED_CONNECTIONS: dict[int, SharedConnection] = {}


class SharingClient:
    """The two methods of `redis.Redis` that redlock-py uses. Chooses a gateway again after each timeout."""

    def __init__(self, contender: Contender, timeout_ms: int) -> None:
        self._contender, self._timeout_ms = contender, timeout_ms or DEFAULT_TIMEOUT_MS
        self._port = random.choice(contender.ports)

    def set(self, name: str, value: bytes, *, nx: bool, px: int) -> object:
        return self._call("SET", name, value, "NX", "PX", px)

    def eval(self, *words: object) -> object:
        return self._call("EVAL", *words)

    def _call(self, *words: object) -> object:
        reply, is_pipelined = SHARED_CONNECTIONS[self._port].send(*words)
        if is_pipelined:
            report(self._contender, "pipelined")
        try:
            return reply.result(self._timeout_ms / 1000)
        except TimeoutError as error:
            self._port = random.choice(self._contender.ports)
            raise redis.TimeoutError from error


def connect(contender: Contender, timeout_ms: int, cleanup: ExitStack) -> Any:
    retry_delay = SHORT_RETRY_DELAY_SECONDS if timeout_ms else None
    if contender.shares_connection:
        return Redlock([SharingClient(contender, timeout_ms)], retry_delay=retry_delay)
    options: dict[str, Any] = {"socket_timeout": timeout_ms / 1000, **NO_HANDSHAKE} if timeout_ms else {}
    pool = redis.ConnectionPool(connection_class=BalancedConnection, contender=contender, left_open=cleanup, **options)
    cleanup.callback(pool.disconnect)
    return Redlock([redis.Redis(connection_pool=pool)], retry_delay=retry_delay)


def shorten_and_renew(contender: Contender, value: bytes, cleanup: ExitStack) -> float:
    """Returns the time until which the lock is valid."""
    RIVAL_HAS_STARTED[contender.lock].wait()
    time.sleep(contender.delay_ms / 1000)
    hasty, client, patient = (connect(contender, ms, cleanup).servers[0] for ms in (SHORTEN_TIMEOUT_MS, contender.timeout_ms, 0))
    impatient_until, has_given_up = time.monotonic() + contender.impatient_ms / 1000, False
    try:
        hasty.eval(RENEW, 1, contender.lock, value, SHORTER_TTL_MS)
    except redis.RedisError as error:
        has_given_up = isinstance(error, redis.TimeoutError)
    while True:
        time.sleep(SHORT_RETRY_DELAY_SECONDS)
        sent = time.monotonic()
        with suppress(redis.RedisError):
            if not (client if sent < impatient_until else patient).eval(RENEW, 1, contender.lock, value, TTL_MS):
                return sent
            if has_given_up:
                report(contender, "renewed")
            return sent + TTL_MS / 1000


def run(contender: Contender) -> None:
    if not contender.shortens:
        RIVAL_HAS_STARTED[contender.lock].set()
        time.sleep(contender.delay_ms / 1000)
    impatient_until = time.monotonic() + contender.impatient_ms / 1000
    with ExitStack() as cleanup:
        locks, patient = connect(contender, contender.timeout_ms, cleanup), connect(contender, 0, cleanup)
        while not (lock := locks.lock(contender.lock, TTL_MS)):
            if (overdue := time.monotonic() - impatient_until) > 0:
                locks = patient
                time.sleep(min(overdue, BACKOFF_SECONDS_MAX))
        valid_until = time.monotonic() + lock.validity / 1000
        report(contender, "acquired")
        if contender.shortens:
            valid_until = shorten_and_renew(contender, lock.key, cleanup)
        time.sleep(contender.hold_ms / 1000)
        with OUTPUT:
            if time.monotonic() < valid_until:
                report(contender, "held")
        locks.unlock(lock)
    report(contender, "done")


if __name__ == "__main__":
    # redlock-py logs each failed release with a traceback.
    logging.disable()
    for line in sys.stdin:
        contender = Contender(**json.loads(line))
        RIVAL_HAS_STARTED.setdefault(contender.lock, threading.Event())
        for port in set(contender.ports) - set(SHARED_CONNECTIONS):
            SHARED_CONNECTIONS[port] = SharedConnection(port)
        threading.Thread(target=run, args=[contender], daemon=True).start()
