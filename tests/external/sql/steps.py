"""A worker's links to PostgreSQL and to the payment provider. Both report each step of a payment, and can hold the payment there."""

import re
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import BaseRequestHandler, StreamRequestHandler, ThreadingTCPServer
from threading import Event, Thread

#: Matches a recipe's statements, but not those with which a driver sets up or resets a connection.
RECIPE_STATEMENT = re.compile(rb"payments|ledger|^(BEGIN|START|COMMIT|ROLLBACK)", re.IGNORECASE)


class Steps:
    """Follows one payment at a time. All other payments of the worker must be parked."""

    def __init__(self) -> None:
        self.taken: list[str] = []
        self.parked, self.resumed = Event(), Event()
        self._park_at: int | None = None

    def park_next_payment_at(self, index: int) -> None:
        self.taken, self._park_at = [], index
        self.parked.clear()

    def take(self, step: str) -> None:
        self.taken.append(step)
        if len(self.taken) - 1 == self._park_at:
            self.parked.set()
            self.resumed.wait()


@contextmanager
def serve(handler: type[BaseRequestHandler]) -> Iterator[int]:
    """Yields the port."""

    class Server(ThreadingTCPServer):
        daemon_threads, request_queue_size = True, 256

    with Server(("127.0.0.1", 0), handler) as server:
        Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def provider(steps: Steps, charge: Callable[[int, str], bool]) -> type[BaseRequestHandler]:
    """Serves `POST /CENTS/KEY`."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            _, cents, key = self.path.split("/")
            steps.take("before the charge")
            decision = b"approved" if charge(int(cents), key) else b"declined"
            steps.take("after the charge")
            with suppress(OSError):
                self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: 8\r\n\r\n" + decision)

    return Handler


def database_proxy(steps: Steps, unix_socket: Path) -> type[BaseRequestHandler]:
    """Takes one step before PostgreSQL receives a statement, and another before the client receives the response."""

    class Handler(StreamRequestHandler):
        disable_nagle_algorithm = True
        running: str | None = None

        def handle(self) -> None:
            with socket.socket(socket.AF_UNIX) as database, suppress(OSError):
                database.connect(str(unix_socket))
                responses = Thread(target=self.forward_responses, args=[database], daemon=True)
                responses.start()
                with suppress(OSError):
                    self.forward_requests(database)
                database.shutdown(socket.SHUT_WR)
                responses.join()

        def read_message(self) -> bytes:
            length = self.rfile.read(4)
            return length + self.rfile.read(max(int.from_bytes(length) - 4, 0))

        def forward_requests(self, database: socket.socket) -> None:
            database.sendall(self.read_message())  # the startup message has no type
            prepared: dict[bytes, bytes] = {}
            while kind := self.rfile.read(1):
                message, sql = self.read_message(), b""
                match kind, message[4:].split(b"\0"):
                    case b"P", [name, text, *_]:  # Parse
                        prepared[name] = text
                    case b"B", [_, name, *_]:  # Bind
                        sql = prepared[name]
                    case b"Q", [text, *_]:  # Query
                        sql = text
                if RECIPE_STATEMENT.search(sql):
                    verb = sql.split()[0].decode()
                    steps.take(f"before {verb}")
                    self.running = verb
                database.sendall(kind + message)

        def forward_responses(self, database: socket.socket) -> None:
            with suppress(OSError):
                while data := database.recv(1 << 16):
                    if verb := self.running:
                        self.running = None
                        steps.take(f"after {verb}")
                    self.wfile.write(data)
                self.connection.shutdown(socket.SHUT_WR)

    return Handler
