"""Starts PostgreSQL, MariaDB and MySQL. They listen only on Unix sockets in the rig's directory."""

import os
from collections.abc import Sequence
from pathlib import Path

from raftlock_harness import ROOT, Rig, attempt, run

MYSQL = ROOT / "target/external/mysql/bin"

#: PostgreSQL refuses to run as root.
NOBODY = 65534

#: For a command that compiles, or initializes a database.
SLOW_SECONDS = 3600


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
