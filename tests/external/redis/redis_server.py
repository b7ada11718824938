"""A real Redis, and the URL of anything that speaks its protocol."""

from contextlib import closing

from raftlock_harness import ROOT, Rig, Service
from raftlock_harness.resp import Connection, Reply, Word

INSTALLED = ROOT / "target/external"


def url(service: Service) -> str:
    return f"redis://{service.address}"


def ask(port: int, *words: Word) -> Reply:
    """Sends one Redis command on a new connection."""
    with closing(Connection(port)) as connection:
        return connection.call(*words)


def start_redis(rig: Rig, config: str = "", *options: str) -> Service:
    """Starts Redis with its default settings, except for the lines in `config`."""
    port = rig.port()
    dir = rig.dir / f"redis-{port}"
    dir.mkdir()
    (dir / "redis.conf").write_text(f"bind 127.0.0.1\nport {port}\ndir {dir}\n{config}\n")
    process = rig.start("redis", INSTALLED / "redis/bin/redis-server", dir / "redis.conf", *options)
    process.wait_until("Redis responds", lambda: ask(port, "PING").data == b"PONG")
    return Service(process, "127.0.0.1", port)
