"""A minimal Redis client that preserves the wire type of every reply, which client libraries hide."""

import socket
from collections.abc import Iterable
from dataclasses import dataclass

from .wait import WAIT_SECONDS

Word = bytes | str | int


@dataclass(frozen=True)
class Reply:
    #: The RESP type marker, such as `+` or `$`.
    kind: str
    #: The payload of a scalar. It is None for an aggregate, and for every kind of null.
    data: bytes | None = None
    #: The elements of an aggregate. A map alternates keys and values.
    items: tuple["Reply", ...] | None = None

    def __int__(self) -> int:
        assert self.kind == ":" and self.data is not None, f"{self} is not an integer"
        return int(self.data)

    def __repr__(self) -> str:
        return f"{self.kind}{self.data if self.items is None else list(self.items)!r}"

    @property
    def error_code(self) -> str | None:
        return self.data.partition(b" ")[0].decode() if self.kind == "-" and self.data is not None else None


OK = Reply("+", b"OK")


class Connection:
    def __init__(self, port: int) -> None:
        with socket.create_connection(("127.0.0.1", port), WAIT_SECONDS) as connected:
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # The file keeps the socket open.
            self._file = connected.makefile("rwb")

    def close(self) -> None:
        self._file.close()

    def call(self, *words: Word) -> Reply:
        return self.pipeline([words])[0]

    def pipeline(self, commands: Iterable[Iterable[Word]]) -> list[Reply]:
        requests = [[word if isinstance(word, bytes) else str(word).encode() for word in command] for command in commands]
        for words in requests:
            self._file.write(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words))
        self._file.flush()
        return [self._read() for _ in requests]

    def _read(self) -> Reply:
        line = self._file.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("the server closed the connection")
        kind, rest = chr(line[0]), line[1:-2]
        if kind == "_":
            return Reply(kind)
        if kind not in "$=*~%":
            return Reply(kind, rest)
        length = int(rest)
        if length < 0:
            return Reply(kind)
        if kind in "$=":
            return Reply(kind, self._file.read(length + 2)[:-2])
        return Reply(kind, items=tuple(self._read() for _ in range(2 * length if kind == "%" else length)))
