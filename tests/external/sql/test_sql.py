"""Runs `fence/tests/sql/servers.rs` on PostgreSQL, MariaDB and MySQL, and `examples/service` and Python's recipe on PostgreSQL.

The databases listen only on Unix sockets in a temporary directory.
"""

import os
import shutil
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
from raftlock_harness import PATIENT_ELECTIONS, RAFTLOCK, ROOT, Rig, attempt, run

MYSQL = ROOT / "target/external/mysql/bin"

#: PostgreSQL refuses to run as root.
NOBODY = 65534

#: For a command that compiles, or initializes a database.
SLOW_SECONDS = 3600

pytestmark = pytest.mark.timeout(2 * SLOW_SECONDS)


def start(rig: Rig, initialize: Sequence[object], server: Sequence[object], client: Sequence[object]) -> str:
    """Returns the client's command line."""
    run(*initialize, cwd=rig.dir, limit=SLOW_SECONDS)
    process = rig.start("database", *server)
    process.wait_until("the database responds", lambda: attempt(*client, stdin="SELECT 1;").returncode == 0)
    return " ".join(map(str, client))


def postgresql(rig: Rig) -> str:
    programs, as_user = max(Path("/usr/lib/postgresql").glob("*/bin/initdb")).parent, []
    if os.getuid() == 0:
        os.chown(rig.dir, NOBODY, NOBODY)
        as_user = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
    return start(
        rig,
        [*as_user, programs / "initdb", "--pgdata=data", "--username=raftlock", "--auth=trust", "--no-sync"],
        [*as_user, programs / "postgres", "-D", "data", "-k", rig.dir, "--listen_addresses=", "--fsync=off"],
        [programs / "psql", "-h", rig.dir, "-U", "raftlock", "postgres"],
    )


def mariadb(rig: Rig) -> str:
    options, socket = ["--no-defaults", f"--datadir={rig.dir}/data"], f"--socket={rig.dir}/socket"
    return start(
        rig,
        ["mariadb-install-db", *options, "--auth-root-authentication-method=normal"],
        ["/usr/sbin/mariadbd", *options, socket, "--user=root", "--skip-networking", "--innodb-flush-log-at-trx-commit=0"],
        ["mariadb", "--no-defaults", "--user=root", socket],
    )


def mysql(rig: Rig) -> str:
    mysqld, socket = [MYSQL / "mysqld", "--no-defaults", "--user=root", f"--datadir={rig.dir}/data"], f"--socket={rig.dir}/socket"
    return start(
        rig,
        [*mysqld, "--initialize-insecure"],
        [*mysqld, socket, "--skip-networking", "--mysqlx=OFF", "--innodb-flush-log-at-trx-commit=0", "--skip-log-bin"],
        [MYSQL / "mysql", "--no-defaults", "--user=root", socket],
    )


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


def test_the_python_recipe_charges_once_with_atomic_requests(rig: Rig) -> None:
    postgresql(rig)
    package = shutil.copytree(ROOT / "client/python/raftlock", rig.dir / "package/raftlock")
    run("cargo", "build", "--workspace", "--locked", "--lib", "--tests", cwd=ROOT, limit=SLOW_SECONDS)
    shutil.copy(ROOT / "target/debug/lib_raftlock.so", package / "_raftlock.abi3.so")
    env = {"PYTHONPATH": str(package.parent), "RAFTLOCK_ENDPOINTS": rig.cluster(*PATIENT_ELECTIONS).endpoints}
    charges = run(sys.executable, Path(__file__).with_name("payments.py"), ROOT / "client/python/README.md", rig.dir, 200, env=env)
    assert sorted(map(int, charges.split())) == list(range(200))
