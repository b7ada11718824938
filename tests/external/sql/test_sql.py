"""Runs `fence/tests/sql/servers.rs` on PostgreSQL, MariaDB and MySQL, and `examples/service` on PostgreSQL."""

from collections.abc import Callable

import pytest
from databases import SLOW_SECONDS, mariadb, mysql, postgresql
from raftlock_harness import RAFTLOCK, ROOT, Rig, run

pytestmark = [pytest.mark.long, pytest.mark.timeout(2 * SLOW_SECONDS)]


@pytest.mark.parametrize("database", [postgresql, mariadb, mysql])
def test_the_database_rejects_stale_fencing_tokens(database: Callable[[Rig], str], rig: Rig) -> None:
    name = database.__name__
    command = ["cargo", "test", "--workspace", "--locked", "--test", "sql", "--", "--ignored", "--exact", f"servers::{name}"]
    assert "test result: ok. 1 passed" in run(*command, env={f"RAFTLOCK_{name.upper()}": database(rig)}, cwd=ROOT, limit=SLOW_SECONDS)


def test_the_example_service(rig: Rig) -> None:
    run(*postgresql(rig).split(), "-c", "CREATE DATABASE service")
    env = {"DATABASE_URL": f"postgres://raftlock@localhost/service?host={rig.dir}", "RAFTLOCK_PROGRAM": str(RAFTLOCK)}
    for command in ("cargo clippy --all-targets --locked -- -D warnings", "cargo test --locked"):
        run(*command.split(), env=env, cwd=ROOT / "examples/service", limit=SLOW_SECONDS)
