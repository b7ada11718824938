"""A client library, through its conformance driver: tests/conformance/README.md."""

import contextlib
import itertools
import os
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Self

from ...builds import Command
from ...processes import HOST, Failure
from ..stages import Stage
from . import KEEP_MS, Held, Interface, Options, read_line, running

JOB_OPTIONS = {"once": f"keep={KEEP_MS}", "every": f"period={KEEP_MS}", "lead": ""}
#: A driver that exits gracefully also stops its test server.
EXIT_SECS_MAX = 10


class Client(Interface):
    def __init__(self, command: Command, stage: Stage, environment: Mapping[str, str]) -> None:
        super().__init__(stage, environment)
        self.command = command
        self.ids = map(str, itertools.count())
        self.process = self.enter_context(running(command, {**os.environ, "RAFTLOCK_ENDPOINTS": f"{HOST}:{stage.port}", **environment}))
        self.callback(self.stop)
        self.expect("-", "ready")

    def stop(self) -> None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.communicate(timeout=EXIT_SECS_MAX)

    def configured(self, environment: Mapping[str, str]) -> Self:
        return type(self)(self.command, self.stage, environment)

    def tell(self, command: str, key: str = "") -> str:
        """Returns the command's ID."""
        key = key or next(self.ids)
        print(key, command, file=self.process.stdin, flush=True)
        return key

    def read(self) -> list[str]:
        words = read_line(self.process).split()
        if words[1:2] == ["error"]:
            raise Failure(" ".join(words))
        return words

    def expect(self, key: str, *responses: str) -> list[str]:
        """Skips the other commands' output, and returns the response and its arguments."""
        while (words := self.read())[0] != key:
            pass
        if words[1] not in responses:
            raise Failure(f"expected {' or '.join(responses)}, got {' '.join(words)[:200]}")
        return words[1:]

    def ask(self, command: str, response: str, key: str = "") -> list[str]:
        return self.expect(self.tell(command, key), response)[1:]

    def acquire(self, names: Sequence[str], options: Options) -> Held | None:
        key = self.tell(" ".join(["lock", ",".join(names), *(f"{option}={value}" for option, value in options.items())]))
        response, *tokens = self.expect(key, "held", "busy")
        return Held(names, tokens, key) if response == "held" else None

    def release(self, held: Held) -> None:
        self.ask("release", "released", held.owner)

    def enqueue(self, name: str, count: int) -> Callable[[], None]:
        pending = {self.tell(f"lock {name}") for _ in range(count)}

        def drain() -> None:
            while pending:
                key, response, *_ = self.read()
                if response == "held":
                    self.tell("release", key)
                elif response == "released":
                    pending.remove(key)

        return drain

    def job(self, kind: str, name: str) -> bool:
        key = self.tell(f"{kind} {name} {JOB_OPTIONS[kind]}".strip())
        if self.expect(key, "working", "done")[0] == "done":
            return False
        self.ask("finish", "ran", key)
        return True

    def extend(self, held: Held, ttl_ms: int) -> None:
        self.ask(f"extend {ttl_ms}", "extended", held.owner)

    def remaining(self, held: Held) -> None:
        self.ask("remaining", "remaining", held.owner)

    def annotate(self, held: Held, value: str) -> None:
        self.ask(f"annotate k:{value}", "annotated", held.owner)

    def finish(self, held: Held) -> None:
        self.ask(f"mark {KEEP_MS}", "marked", held.owner)

    def await_revocation(self, held: Held) -> None:
        self.expect(held.owner, "revoked")

    def get(self, name: str) -> None:
        self.ask(f"get {name}", "state")

    def holds(self, name: str, token: str) -> None:
        self.ask(f"holds {name} {token}", "holds")

    def list_locks(self, prefix: str) -> int:
        return self.ask(f"list {prefix}", "locks")[0].count("=")

    def revoke(self, name: str, token: str) -> None:
        self.ask(f"revoke {name} {token} bench", "revocation")

    def watch(self, name: str) -> Iterator[object]:
        key = self.tell(f"watch {name}")
        while True:
            yield self.expect(key, "state")

    def watch_all(self, prefix: str) -> Iterator[object]:
        key = self.tell(f"watchall {prefix}")
        while True:
            yield self.expect(key, "change")
