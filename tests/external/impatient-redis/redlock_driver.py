"""Runs redlock-py contenders. See contenders.py for the protocol."""

import json
import logging
import random
import socket
import sys
import threading
import time
from contextlib import ExitStack
from typing import Any

import redis
from contenders import Contender
from redlock import Redlock  # type: ignore[import-untyped]

#: The same as redsync's default.
TTL_MS = 8_000

#: Goes with a short timeout. The same as redsync's shortest.
SHORT_RETRY_DELAY_SECONDS = 0.05

#: Goes with a short timeout. Like older versions of redis-py, this sends a release to a frozen gateway instead of timing out before it.
NO_HANDSHAKE = {"protocol": 2, "driver_info": None}

BACKOFF_SECONDS_MAX = 4

#: Orders the events of all contenders.
OUTPUT = threading.RLock()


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


def connect(contender: Contender, timeout_ms: int, cleanup: ExitStack) -> Any:
    options: dict[str, Any] = {"socket_timeout": timeout_ms / 1000, **NO_HANDSHAKE} if timeout_ms else {}
    pool = redis.ConnectionPool(connection_class=BalancedConnection, contender=contender, left_open=cleanup, **options)
    cleanup.callback(pool.disconnect)
    return Redlock([redis.Redis(connection_pool=pool)], retry_delay=SHORT_RETRY_DELAY_SECONDS if timeout_ms else None)


def run(contender: Contender) -> None:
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
        threading.Thread(target=run, args=[Contender(**json.loads(line))], daemon=True).start()
