"""JSON calls over HTTP/1.1. Connections are reused, because a TLS handshake per call would load the servers under test."""

import asyncio
import json
import ssl
from typing import Any

Json = dict[str, Any]


class Endpoint:
    def __init__(self, ip: str, port: int, tls: ssl.SSLContext | None = None) -> None:
        self.ip, self.port, self.tls = ip, port, tls
        self._idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []

    async def post(self, path: str, request: Json, limit: float) -> Json | None:
        """The response, or `None` for any failure. A call never waits for another call's connection."""
        writer = None
        try:
            async with asyncio.timeout(limit):
                reader, writer = await self._connection()
                body = json.dumps(request)
                host = f"[{self.ip}]" if ":" in self.ip else self.ip
                headers = f"host: {host}:{self.port}\r\ncontent-type: application/json\r\ncontent-length: {len(body)}"
                writer.write(f"POST {path} HTTP/1.1\r\n{headers}\r\n\r\n{body}".encode())
                status, content = await read_response(reader)
            self._idle.append((reader, writer))
            writer = None
            return dict(json.loads(content)) if status == 200 else None
        except (OSError, EOFError):
            return None
        finally:
            if writer:
                writer.transport.abort()

    async def _connection(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        while self._idle:
            reader, writer = self._idle.pop()
            if not reader.at_eof() and not writer.is_closing():
                return reader, writer
            writer.transport.abort()
        return await asyncio.open_connection(self.ip, self.port, ssl=self.tls)


async def read_response(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    status, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().lower().strip().split("\r\n")
    headers = dict(line.split(": ", 1) for line in lines)
    if "content-length" in headers:
        body = await reader.readexactly(int(headers["content-length"]))
    else:
        body = b""
        while size := int(await reader.readuntil(b"\r\n"), 16):
            body += (await reader.readexactly(size + 2))[:-2]
        await reader.readuntil(b"\r\n")
    return int(status.split()[1]), body
