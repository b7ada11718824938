"""Real servers for the page, and the commands that use them."""

import json
import re
import subprocess
from typing import Any, Self

from raftlock_harness import Process, Rig, attempt, until


class Cluster:
    """Servers n1, n2, …, and the commands that use them. All end with the block."""

    def __init__(self, size: int, *flags: str, teams: dict[str, str] | None = None) -> None:
        """`teams` are the tables of a rights file. Each gets a token."""
        self.rig, self._size = Rig(), size
        self.tmp = self.rig.dir / "tmp"
        self.tmp.mkdir()
        self.environment = {"USER": "oncall", "TMPDIR": str(self.tmp)}
        self._flags = [*flags, *(self.write_rights(teams) if teams else [])]

    def __enter__(self) -> Self:
        try:
            cluster = self.rig.cluster("--cluster-name=orders", *self._flags, size=self._size)
        except BaseException as error:
            self.rig.__exit__(error)
            raise
        self.clients, self.servers = cluster.addresses, {server.name: server.process for server in cluster}
        self.environment["RAFTLOCK_ENDPOINTS"] = cluster.endpoints
        return self

    def __exit__(self, *error: object) -> None:
        self.rig.__exit__(*error)

    def write_rights(self, teams: dict[str, str]) -> list[str]:
        folder, text = self.rig.dir, '[anonymous]\nobserve = true\nread = ["*"]\n'
        for team, rights in teams.items():
            made = self.run("token", team)
            (folder / team).write_text(made.stdout)
            entry = next(line for line in made.stderr.splitlines() if line.startswith("tokens"))
            text += f"[{team}]\n{entry}\n{rights}\n"
        (folder / "auth.toml").write_text(text)
        return ["--auth", "auth.toml"]

    def spawn(self, *line: str) -> Process:
        return self.rig.start(line[0], "raftlock", *line, env=self.environment)

    def run(self, *line: str, program: str = "raftlock") -> subprocess.CompletedProcess[str]:
        return attempt(program, *line, env=self.environment, cwd=self.rig.dir)

    def must(self, *line: str) -> str:
        """Runs a command until a leader answers it."""
        done = until(f"a leader answers {line}", lambda: done if (done := self.run(*line)).returncode != 69 else None)
        assert done.returncode == 0, done
        return done.stdout

    def leader(self) -> str:
        def find() -> str | None:
            members = self.run("members", "--json").stdout
            return next((member["name"] for member in json.loads(members or "[]") if member["leader"]), None)

        return until("somebody leads", find)

    def get(self, name: str) -> dict[str, Any]:
        return dict(json.loads(self.must("get", "--json", "--", name)))

    def lock(self, name: str, holder: str, *more: str, ttl: str = "10m") -> None:
        self.must("lock", "--ttl", ttl, "--id", holder, *more, "--", name)

    def lose(self, name: str, holder: str, *more: str) -> None:
        self.lock(name, holder, *more, ttl="1s")
        until("its lease ends", lambda: not self.get(name)["holders"])

    def wait_for(self, name: str, waiter: str, *more: str) -> None:
        before = self.get(name)["queue_length"]
        self.spawn("lock", "--wait", "9m", "--ttl", "10m", "--id", waiter, *more, "--", name)
        until(f"{waiter} waits", lambda: self.get(name)["queue_length"] > before)

    def wait_for_all(self, names: list[str], waiter: str) -> None:
        """Makes an atomic request. `hold` exits when its stdin closes, so it reads a FIFO that it also keeps open."""
        before = self.get(names[0])["queue_length"]
        script = 'mkfifo "$0" && exec raftlock hold --id "$0" "$@" <> "$0"'
        self.rig.start("hold", "sh", "-c", script, waiter, *names, env=self.environment)
        until(f"{waiter} waits", lambda: self.get(names[0])["queue_length"] > before)

    def page(self, *line: str) -> tuple[Process, str]:
        """A command that serves the page, and the address that it prints."""
        process = self.spawn(*line)
        return process, process.wait_until("it prints its address", lambda: re.search(r"(http://\S+#key=\S+)\n", process.output()))[1]
