"""Real servers for the page, and the commands that use them."""

import json
import os
import pathlib
import select
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable
from typing import Any, Self, TypeVar

T = TypeVar("T")
# For whatever is waited for, in seconds: enough on a slow, busy machine.
PATIENCE = 60.0


def until(find: Callable[[], T | None], what: str, pause: Callable[[float], None] = time.sleep) -> T:
    """Waits until `find` returns something."""
    end = time.monotonic() + PATIENCE
    while time.monotonic() < end:
        if found := find():
            return found
        pause(0.1)
    raise TimeoutError(f"late: {what}")


class Cluster:
    """Servers n1, n2, …, and the commands that use them. All end with the block."""

    def __init__(self, size: int, *flags: str, teams: dict[str, str] | None = None) -> None:
        """`teams` are the tables of a rights file. Each gets a token."""
        self.folder = tempfile.TemporaryDirectory()
        self.reserved: list[socket.socket] = []
        self.clients = [f"127.0.0.1:{self.free_port()}" for _ in range(size)]
        self.peers = [f"127.0.0.1:{self.free_port()}" for _ in range(size)]
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTLOCK_")}
        self.environment |= {"RAFTLOCK_ENDPOINTS": ",".join(self.clients), "USER": "oncall", "TMPDIR": self.folder.name}
        self.servers: dict[str, subprocess.Popen[str]] = {}
        self.processes: list[subprocess.Popen[str]] = []
        self.flags = [*flags, *(self.write_rights(teams) if teams else [])]

    def __enter__(self) -> Self:
        try:
            for at in range(len(self.clients)):
                self.start(f"n{at + 1}")
            until(lambda: not self.clients or self.run("health").returncode == 0, "the cluster serves")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for process in reversed(self.processes):
            process.kill()
            process.wait()
        for reserved in self.reserved:
            reserved.close()
        self.folder.cleanup()

    def free_port(self) -> int:
        """It stays bound, so that no other program is given it while its server is down."""
        reserved = socket.socket()
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        self.reserved.append(reserved)
        return reserved.getsockname()[1]

    def write_rights(self, teams: dict[str, str]) -> list[str]:
        folder, text = pathlib.Path(self.folder.name), '[anonymous]\nobserve = true\nread = ["*"]\n'
        for team, rights in teams.items():
            made = self.run("token", team)
            (folder / team).write_text(made.stdout)
            entry = next(line for line in made.stderr.splitlines() if line.startswith("tokens"))
            text += f"[{team}]\n{entry}\n{rights}\n"
        (folder / "auth.toml").write_text(text)
        return ["--auth", "auth.toml"]

    def spawn(self, *line: str, stdout: int = subprocess.DEVNULL, stderr: int | None = subprocess.DEVNULL) -> subprocess.Popen[str]:
        process = subprocess.Popen(["raftlock", *line], env=self.environment, cwd=self.folder.name, text=True, stdout=stdout, stderr=stderr)
        self.processes.append(process)
        return process

    def run(self, *line: str, program: str = "raftlock") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [program, *line], env=self.environment, cwd=self.folder.name, capture_output=True, text=True, timeout=PATIENCE
        )

    def must(self, *line: str) -> str:
        """Runs a command until a leader answers it."""
        done = until(lambda: done if (done := self.run(*line)).returncode != 69 else None, f"a leader answers {line}")
        assert done.returncode == 0, done
        return done.stdout

    def start(self, name: str) -> None:
        at = int(name[1:]) - 1
        line = f"serve --node-name {name} --cluster-name orders --data-dir {name} --allow-volatile-data --ballast 0"
        line += f" --listen {self.clients[at]} --peer-listen {self.peers[at]} --http-listen 127.0.0.1:0"
        line += f" --seeds {','.join(self.peers)} --bootstrap-expect {len(self.peers)}"
        self.servers[name] = self.spawn(*line.split(), *self.flags)

    def leader(self) -> str:
        def find() -> str | None:
            members = self.run("members", "--json").stdout
            return next((member["name"] for member in json.loads(members or "[]") if member["leader"]), None)

        return until(find, "somebody leads")

    def get(self, name: str) -> dict[str, Any]:
        return json.loads(self.must("get", "--json", "--", name))

    def lock(self, name: str, holder: str, *more: str, ttl: str = "10m") -> None:
        self.must("lock", "--ttl", ttl, "--id", holder, *more, "--", name)

    def lose(self, name: str, holder: str, *more: str) -> None:
        self.lock(name, holder, *more, ttl="1s")
        until(lambda: not self.get(name)["holders"], "its lease ends")

    def wait_for(self, name: str, waiter: str, *more: str) -> None:
        before = self.get(name)["queue_length"]
        self.spawn("lock", "--wait", "9m", "--ttl", "10m", "--id", waiter, *more, "--", name)
        until(lambda: self.get(name)["queue_length"] > before, f"{waiter} waits")

    def page(self, *line: str) -> tuple[subprocess.Popen[str], str]:
        """A command that serves the page, and the address that it prints."""
        process = self.spawn(*line, stdout=subprocess.PIPE, stderr=None)
        assert process.stdout and select.select([process.stdout], [], [], PATIENCE)[0], f"late: {line} prints an address"
        process.stdout.readline()
        return process, process.stdout.readline().strip()
