"""The command lines of RaftLock and etcd. Each operation starts a process."""

import json
import os
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Self

from ...builds import Command
from ...processes import HOST, Failure
from ..stages import RaftLockStage, Stage
from . import KEEP_MS, Held, Interface, Options, read_line, running

FLAGS = {
    "ttl": "--ttl={}ms",
    "wait": "--wait={}ms",
    "delay": "--lock-delay={}ms",
    "max": "--max-hold={}ms",
    "shared": "--shared",
    "permits": "--permits={}",
    "meta": "--metadata={}",
}
JOBS = {"once": f"once --keep={KEEP_MS}ms", "every": f"once --every={KEEP_MS}ms", "lead": "elect"}
NOT_ACQUIRED = 75


class CommandLine(Interface):
    def __init__(self, program: Command, stage: Stage, environment: Mapping[str, str]) -> None:
        super().__init__(stage, {**os.environ, **environment})
        self.program = program

    def run(self, *arguments: str, statuses: Sequence[int] = (0,)) -> subprocess.CompletedProcess[str]:
        done = subprocess.run([*self.program, *arguments], stdin=subprocess.DEVNULL, capture_output=True, text=True, env=self.environment)
        if done.returncode not in statuses:
            raise Failure(f"{arguments[0]} exited with status {done.returncode}: {done.stderr}")
        return done

    def start_all(self, count: int, *arguments: str) -> Callable[[], None]:
        processes = [self.enter_context(running([*self.program, *arguments], self.environment)) for _ in range(count)]

        def drain() -> None:
            for process in processes:
                process.communicate()
                if process.returncode != 0:
                    raise Failure(f"{arguments[0]} exited with status {process.returncode}")

        return drain

    def lines(self, *arguments: str) -> Iterator[str]:
        with running([*self.program, *arguments], self.environment) as process:
            while True:
                yield read_line(process)


class Cli(CommandLine):
    """A pair is `raftlock run NAME -- true`."""

    def __init__(self, stage: RaftLockStage, environment: Mapping[str, str]) -> None:
        super().__init__([stage.program], stage, {"RAFTLOCK_ENDPOINTS": f"{HOST}:{stage.port}", "RAFTLOCK_ID": "bench", **environment})

    def configured(self, environment: Mapping[str, str]) -> Self:
        if not all(name.startswith("RAFTLOCK_") for name in environment):
            raise NotImplementedError
        assert isinstance(self.stage, RaftLockStage)
        return type(self)(self.stage, environment)

    def pair(self, names: Sequence[str], options: Options) -> None:
        if len(names) == 1:
            self.run("run", names[0], *flags(options), "--", "true")
            return
        with running([*self.program, "hold", *names], self.environment) as process:
            read_line(process)
            process.communicate()

    def acquire(self, names: Sequence[str], options: Options) -> Held | None:
        done = self.run("lock", *names, *flags(options), "--json", statuses=(0, NOT_ACQUIRED))
        return Held(names, [json.loads(done.stdout)["fencing_token"]]) if done.returncode == 0 else None

    def release(self, held: Held) -> None:
        self.run("unlock", *held.names)

    def enqueue(self, name: str, count: int) -> Callable[[], None]:
        return self.start_all(count, "run", name, "--", "true")

    def job(self, kind: str, name: str) -> bool:
        return self.run(*JOBS[kind].split(), name, "--", "echo", "ran").stdout == "ran\n"

    def extend(self, held: Held, ttl_ms: int) -> None:
        self.run("renew", *held.names, f"--ttl={ttl_ms}ms", "--extend-only")

    def finish(self, held: Held) -> None:
        self.run("unlock", *held.names, f"--keep={KEEP_MS}ms")

    def get(self, name: str) -> None:
        self.run("get", name)

    def holds(self, name: str, token: str) -> None:
        self.run("get", name, f"--token={token}")

    def list_locks(self, prefix: str) -> int:
        return self.run("list", prefix).stdout.count(prefix)

    def revoke(self, name: str, token: str) -> None:
        self.run("revoke", name, f"--token={token}")

    def revoke_all(self, prefix: str, port: int) -> None:
        self.run("revoke", f"--prefix={prefix}", "--yes", f"--endpoints={HOST}:{port}")

    def watch(self, name: str) -> Iterator[object]:
        return self.lines("watch", name)

    def watch_all(self, prefix: str) -> Iterator[object]:
        return self.lines("watch", f"--prefix={prefix}")


class Etcdctl(CommandLine):
    """A pair is `etcdctl lock NAME true`."""

    def __init__(self, stage: Stage) -> None:
        super().__init__(["etcdctl"], stage, {"ETCDCTL_ENDPOINTS": f"{HOST}:{stage.port}"})

    def pair(self, names: Sequence[str], options: Options) -> None:
        if options or len(names) > 1:
            raise NotImplementedError
        self.run("lock", names[0], "true")

    def enqueue(self, name: str, count: int) -> Callable[[], None]:
        return self.start_all(count, "lock", name, "true")

    def get(self, name: str) -> None:
        self.run("get", name)

    def list_locks(self, prefix: str) -> int:
        return self.run("get", "--prefix", prefix).stdout.count(prefix)

    def watch(self, name: str) -> Iterator[object]:
        # Starting at the first revision also reports the change that preceded the watch.
        return (line for line in self.lines("watch", name, "--rev=1") if line.strip() == name)


def flags(options: Options) -> list[str]:
    if options.keys() - FLAGS.keys():
        raise NotImplementedError
    return [FLAGS[option].format(str(value).replace(":", "=")) for option, value in options.items()]
