"""Adds latency to TCP connections on loopback, without needing root."""

import asyncio
import contextlib
import threading
from collections.abc import Iterator

from .processes import HOST, free_ports

#: Chunks in flight in one direction of a connection. Beyond that, TCP pushes back.
CHUNKS_MAX = 1024


@contextlib.contextmanager
def relay(server_port: int, round_trip: float) -> Iterator[int]:
    """Yields a port that leads to the server. Connecting takes one round trip, as TCP's handshake would."""

    async def connect(client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, asyncio.CancelledError), contextlib.closing(client_writer):
            await asyncio.sleep(round_trip)
            server_reader, server_writer = await asyncio.open_connection(HOST, server_port)
            await asyncio.gather(carry(client_reader, server_writer, round_trip / 2), carry(server_reader, client_writer, round_trip / 2))

    (port,) = free_ports(1)
    with asyncio.Runner() as runner:
        loop = runner.get_loop()
        server = runner.run(asyncio.start_server(connect, HOST, port, backlog=1024))
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        try:
            yield port
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            server.close()


async def carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay: float) -> None:
    now = asyncio.get_running_loop().time
    # An empty chunk is the end of the stream.
    in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(CHUNKS_MAX)

    async def receive() -> None:
        with contextlib.suppress(OSError):
            while chunk := await reader.read(65536):
                await in_flight.put((now() + delay, chunk))
        await in_flight.put((now() + delay, b""))

    receiving = asyncio.create_task(receive())
    try:
        while True:
            due, chunk = await in_flight.get()
            await asyncio.sleep(due - now())
            if not chunk:
                return
            writer.write(chunk)
            await writer.drain()
    finally:
        receiving.cancel()
        writer.close()
