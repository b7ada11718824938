"""JSON calls and Redis commands, each over one connection to the leader or the gateway."""

import contextlib
import http.client
import json
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Self

from ...clusters import call
from ...processes import HOST, Failure
from ..stages import LEASE_MS, RaftLockStage, Request, Stage, call_all
from . import KEEP_MS, Held, Interface, Options

IS_MINE = "for _, key in ipairs(KEYS) do if redis.call('get', key) ~= ARGV[1] then return 0 end end "
IS_FREE = "for _, key in ipairs(KEYS) do if redis.call('exists', key) == 1 then return 0 end end "
ACQUIRE = IS_FREE + "for _, key in ipairs(KEYS) do redis.call('set', key, ARGV[1], 'px', ARGV[2]) end return 1"
EXTEND = IS_MINE + "for _, key in ipairs(KEYS) do redis.call('pexpire', key, ARGV[2]) end return 1"
RELEASE = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0"
RELEASE_ALL = IS_MINE + "for _, key in ipairs(KEYS) do redis.call('del', key) end return 1"


class Json(Interface):
    def __init__(self, stage: Stage, environment: Mapping[str, str], owner: str = "bench") -> None:
        super().__init__(stage, environment)
        self.owner = owner
        self.connection = self.enter_context(contextlib.closing(self.connect()))

    def connect(self) -> http.client.HTTPConnection:
        if directory := self.environment.get("RAFTLOCK_TLS"):
            context = ssl.create_default_context(cafile=f"{directory}/ca.crt")
            context.load_cert_chain(f"{directory}/tls.crt", f"{directory}/tls.key")
            return http.client.HTTPSConnection(HOST, self.stage.port, context=context)
        return http.client.HTTPConnection(HOST, self.stage.port)

    def configured(self, environment: Mapping[str, str]) -> Self:
        if set(environment) - {"RAFTLOCK_TLS"}:
            raise NotImplementedError
        return type(self)(self.stage, environment)

    def acquire(self, names: Sequence[str], options: Options) -> Held | None:
        requests = [{"resourceId": name, "clientId": self.owner, **lock_fields(options)} for name in names]
        if len(names) > 1:
            return Held(names, [grant["fencingToken"] for grant in call_all(self.connection, "Lock", requests)])
        response = call(self.connection, "RaftLock/Lock", requests[0])
        return Held(names, [response["fencingToken"]]) if response["success"] else None

    def change(self, method: str, held: Held, fields: Request) -> None:
        locks = zip(held.names, held.tokens, strict=True)
        call_all(
            self.connection,
            method,
            [{"resourceId": name, "clientId": self.owner, "fencingToken": token, **fields} for name, token in locks],
        )

    def release(self, held: Held) -> None:
        self.change("Unlock", held, {})

    def enqueue(self, name: str, count: int) -> Callable[[], None]:
        def wait(number: int) -> None:
            with Json(self.stage, {}, f"waiter-{number}") as waiter:
                waiter.pair([name], {"wait": 60_000})

        threads = ThreadPoolExecutor(count)
        waiters = [threads.submit(wait, number) for number in range(count)]

        def drain() -> None:
            for waiter in waiters:
                waiter.result()
            threads.shutdown(wait=False)

        return drain

    def job(self, kind: str, name: str) -> bool:
        if kind == "lead":
            raise NotImplementedError
        schedule = {"schedule": {"periodMs": KEEP_MS}} if kind == "every" else {}
        response = call(self.connection, "RaftLock/Lock", {"resourceId": name, "clientId": self.owner, "marksDone": True, **schedule})
        if response.get("done"):
            return False
        self.finish(Held([name], [response["fencingToken"]]))
        return True

    def extend(self, held: Held, ttl_ms: int) -> None:
        self.change("Renew", held, {"atLeastMs": ttl_ms})

    def annotate(self, held: Held, value: str) -> None:
        self.change("Annotate", held, {"metadata": {"k": value}, "sequence": 1})

    def finish(self, held: Held) -> None:
        self.change("Unlock", held, {"keepMs": KEEP_MS})

    def get(self, name: str) -> None:
        call(self.connection, "RaftLock/GetLock", {"resourceId": name})["holders"]

    def holds(self, name: str, token: str) -> None:
        call(self.connection, "RaftLock/GetLock", {"resourceId": name, "fencingToken": token})["holders"]

    def list_locks(self, prefix: str) -> int:
        return len(call(self.connection, "RaftLock/ListLocks", {"prefix": prefix, "pageSize": 1000})["locks"])

    def revoke(self, name: str, token: str) -> None:
        self.change("Revoke", Held([name], [token]), {})

    def watch(self, name: str) -> Iterator[object]:
        return self.changes({"resourceId": name})

    def watch_all(self, prefix: str) -> Iterator[object]:
        return self.changes({"prefix": prefix})

    def changes(self, request: Request) -> Iterator[object]:
        with contextlib.closing(self.connect()) as connection:
            connection.request("POST", "/raftlock.v1.RaftLock/Watch", json.dumps(request).encode(), {"content-type": "application/json"})
            for line in connection.getresponse():
                yield from json.loads(line).get("locks", [])


class Redis(Interface):
    """The commands and scripts that Redis lock libraries send."""

    def __init__(self, stage: RaftLockStage) -> None:
        super().__init__(stage, {})
        self.socket = self.enter_context(socket.create_connection((HOST, stage.gateway_port)))
        self.replies = self.enter_context(self.socket.makefile("rb"))

    def send(self, *words: object) -> bytes | None:
        arguments = "".join(f"${len(str(word))}\r\n{word}\r\n" for word in words)
        self.socket.sendall(f"*{len(words)}\r\n{arguments}".encode())
        reply = self.replies.readline().strip()
        if not reply or reply.startswith(b"-"):
            raise Failure(f"{words[0]} failed: {reply!r}")
        if reply == b"$-1":
            return None
        return self.replies.readline().strip() if reply.startswith(b"$") else reply[1:]

    def change(self, script: str, held: Held, *arguments: object) -> None:
        if self.send("EVAL", script, len(held.names), *held.names, held.owner, *arguments) != b"1":
            raise Failure(f"the script changed nothing: {script}")

    def acquire(self, names: Sequence[str], options: Options) -> Held | None:
        if set(options) - {"ttl"} and options != {"wait": 0}:
            raise NotImplementedError
        held, ttl_ms = Held(names, []), options.get("ttl", LEASE_MS)
        if len(names) > 1:
            self.change(ACQUIRE, held, ttl_ms)
            return held
        return held if self.send("SET", names[0], held.owner, "NX", "PX", ttl_ms) else None

    def release(self, held: Held) -> None:
        self.change(RELEASE if len(held.names) == 1 else RELEASE_ALL, held)

    def extend(self, held: Held, ttl_ms: int) -> None:
        self.change(EXTEND, held, ttl_ms)

    def remaining(self, held: Held) -> None:
        self.send("PTTL", *held.names)

    def get(self, name: str) -> None:
        self.send("GET", name)


def lock_fields(options: Options) -> Request:
    fields: Request = {}
    for option, value in options.items():
        match option:
            case "ttl" | "wait":
                fields[f"{option}Ms"] = value
            case "shared":
                fields["mode"] = "MODE_SHARED"
            case "permits":
                permits, capacity = str(value).split("/")
                fields |= {"mode": "MODE_PERMITS", "permits": int(permits), "capacity": int(capacity)}
            case "meta":
                fields["metadata"] = dict([str(value).split(":")])
            case _:
                raise NotImplementedError
    return fields
