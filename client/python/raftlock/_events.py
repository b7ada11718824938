"""
Delivers a client's events to the `raftlock` logger and to its hook.

Each has its own queue and daemon thread, so a blocked hook delays no log line, and neither delays the SDK's thread. The threads start with the
client's first call in each process, and exit after its last event.
"""

from __future__ import annotations

import os
import select
import sys
import threading
import time
from typing import TYPE_CHECKING

from . import _raftlock
from ._doorbell import POLL_INTERVAL, try_doorbell
from ._types import LockEvent

if TYPE_CHECKING:
    from collections.abc import Callable
    from logging import Logger

#: The readers that have not delivered their last event yet. A forked child also sees its parent's.
_running: set[Reader] = set()


def check_hook(hook: object) -> None:
    """Rejects a hook whose body would never run."""
    if hook is not None:
        import inspect  # Not earlier, to keep `import raftlock` fast.

        if not callable(hook) or inspect.iscoroutinefunction(hook):
            advice = "To pass events to an event loop, call loop.call_soon_threadsafe in the hook"
            raise TypeError(f"on_event must be a regular function, got {hook!r}. {advice}")


def wait_for_readers(until: float) -> None:
    """At exit, waits for the last events, including those of clients that were garbage collected. `until` is a `time.monotonic` value."""
    while any(reader.is_in_this_process() for reader in _running.copy()) and time.monotonic() < until:
        time.sleep(0.001)


def start_client(native: _raftlock.Client, hook: Callable[[LockEvent], object] | None) -> list[Reader]:
    """Starts the client in this process. Returns its readers, or none if another thread was faster."""
    import logging  # Not earlier, to keep `import raftlock` fast.

    logger = logging.getLogger("raftlock")
    queues = native.start(logs_all=logger.isEnabledFor(logging.DEBUG), has_hook=hook is not None)
    handlers = [lambda event: _log(logger, event), hook]
    return [Reader(queue, handle, logger) for queue, handle in zip(queues, handlers, strict=False) if handle is not None]


def _log(logger: Logger, event: LockEvent) -> None:
    names = ", ".join(event.names)
    if event.kind == "failover":
        logger.info("failing over from %s: %s", event.endpoint, event.detail)
    elif event.kind == "lost" and event.cause != "closed":
        logger.warning("%s: lock lost (%s), fencing token %d: %s", names, event.cause, event.token, event.detail)
    else:
        logger.debug("%s: %s", names, event)


class Reader:
    """Passes the events of one queue to a handler. It keeps the client alive only if the handler refers to the client."""

    def __init__(self, queue: _raftlock.EventQueue, handle: Callable[[LockEvent], object], logger: Logger) -> None:
        self._queue = queue
        self._handle = handle
        self._logger = logger
        self._thread_id: int | None = None
        self._process_id = os.getpid()
        # The exceptions from the handler that stop this reader.
        self._fatal: tuple[type[BaseException], ...] = ()
        # Stays locked once the thread has started.
        self._starting = threading.Lock()
        if error := self.start():
            # Locks must still work at the thread limit, and in an `atexit` handler, where Python 3.12 starts no threads.
            logger.warning("lock events are not reported until a thread can be started: %s", error)
            queue.detach()

    def start(self) -> RuntimeError | None:
        """Starts the thread unless it was started before. Events stay queued until then."""
        if not self._starting.acquire(blocking=False):
            return None
        try:
            _running.add(self)
            self._start()
        except RuntimeError as error:
            _running.discard(self)
            self._starting.release()
            return error
        return None

    def _start(self) -> None:
        monkey = sys.modules.get("gevent.monkey")
        if monkey is None or not monkey.is_module_patched("threading"):
            threading.Thread(target=self._run, args=[_wait_in_thread], name="raftlock-events", daemon=True).start()
        elif threading.get_native_id() == self._process_id:
            # Signal handlers run in whichever greenlet is active, and gevent forwards their exceptions to the main greenlet.
            self._fatal = (KeyboardInterrupt, SystemExit, sys.modules["gevent"].GreenletExit)
            sys.modules["gevent"].spawn(self._run, _wait_in_greenlet)
        else:
            # A greenlet would not run here: the workers in gevent's thread pool do not run their event loops while idle.
            monkey.get_original("_thread", "start_new_thread")(self._run, (_wait_in_thread,))

    def is_in_this_process(self) -> bool:
        return os.getpid() == self._process_id

    def detach_if_current(self) -> None:
        """A handler that closes its client must not wait for itself."""
        if threading.get_ident() == self._thread_id:
            self._queue.detach()

    def _run(self, wait_until_readable: Callable[[int], None]) -> None:
        self._thread_id = threading.get_ident()
        dropped = 0
        try:
            doorbell = try_doorbell()
            while (events := self._queue.take(doorbell)) is not None:
                for fields in events:
                    self._deliver(LockEvent(**fields))
                if self._queue.dropped() > dropped:
                    dropped = self._queue.dropped()
                    self._logger.warning("dropped %d lock events so far, because the event hook or a log handler is too slow", dropped)
                if doorbell is None:
                    time.sleep(POLL_INTERVAL)
                    doorbell = try_doorbell()
                elif not events:
                    wait_until_readable(doorbell.fileno())
                    # A greenlet survives a fork, and must not take the parent's wake-up from the shared socket.
                    if self.is_in_this_process():
                        doorbell.answer()
        finally:
            _running.discard(self)
            self._queue.detach()

    def _deliver(self, event: LockEvent) -> None:
        try:
            if self.is_in_this_process():
                self._handle(event)
        except self._fatal:
            raise
        except BaseException:
            self._logger.exception("the event hook failed on a %r event", event.kind)


def _wait_in_thread(descriptor: int) -> None:
    monkey = sys.modules.get("gevent.monkey")
    readable = monkey.get_original("select", "poll")() if monkey else select.poll()
    readable.register(descriptor, select.POLLIN)
    readable.poll()


def _wait_in_greenlet(descriptor: int) -> None:
    """With `ref=False`, `gevent.wait()` does not wait for this greenlet, just as Python does not wait for a daemon thread."""
    hub = sys.modules["gevent"].get_hub()
    with hub.loop.io(descriptor, 1, ref=False) as readable:
        hub.wait(readable)
