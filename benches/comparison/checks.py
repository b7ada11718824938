"""Slow renewers must lose no lock. The server delays some renewals to batch them, which hurts clients that have few renewals in flight."""

import contextlib
import http.client
import time

from . import builds, loads
from .builds import Version
from .clusters import RaftLock, call
from .processes import HOST, Failure
from .relay import relay

TTL_SECS = 30
SEQUENTIAL_LOCKS = 2_000
#: Together they outlast the TTL, and the last one shows that the third was in time.
SEQUENTIAL_ROUNDS = 4
ROUND_TRIP_SECS = 0.045


def run(current: Version, released: Version) -> bool:
    """Prints the outcome of each check, and returns whether no lock was lost."""
    java = builds.java(released)
    with RaftLock(current.program) as cluster:
        lost = sequential_loop(cluster)
    with RaftLock(current.program) as cluster:
        lost += distant_client(cluster, java)
    return lost == 0


def sequential_loop(cluster: RaftLock) -> int:
    """Renews all locks one after another with plain JSON calls, pausing for a third of the TTL between rounds."""
    with contextlib.closing(http.client.HTTPConnection(HOST, cluster.leader(), timeout=TTL_SECS)) as connection:
        held = []
        for number in range(SEQUENTIAL_LOCKS):
            lock: dict[str, object] = {"resourceId": f"held-{number}", "clientId": "loop"}
            grant = call(connection, "RaftLock/Lock", lock | {"ttlSeconds": TTL_SECS})
            if not grant.get("success"):
                raise Failure(f"cannot acquire held-{number}: {grant}")
            held.append(lock | {"fencingToken": grant["fencingToken"]})
        slowest = 0.0
        for _ in range(SEQUENTIAL_ROUNDS):
            # The server may close an idle connection. The next call reconnects.
            connection.close()
            time.sleep(TTL_SECS / 3)
            began = time.monotonic()
            held = [lock for lock in held if call(connection, "RaftLock/Renew", lock).get("success")]
            slowest = max(slowest, time.monotonic() - began)
    lost = SEQUENTIAL_LOCKS - len(held)
    print(f"sequential loop: lost {lost:,} of {SEQUENTIAL_LOCKS:,} locks; the slowest round took {slowest:.1f} s", flush=True)
    return lost


def distant_client(cluster: RaftLock, command: builds.Command) -> int:
    """Holds locks for long enough that the lease from each lock's first renewal expires too."""
    with relay(cluster.leader(), ROUND_TRIP_SECS) as port:
        held = loads.hold(command, port, 1.5 * TTL_SECS)
    # The client was killed, so the server still has its locks.
    lost = loads.RENEWED_LOCKS - int(min(held, int(cluster.status(cluster.leader()).get("locks", 0))))
    print(f"released Java client, {ROUND_TRIP_SECS * 1000:.0f} ms round trip: lost {lost:,} of {loads.RENEWED_LOCKS:,} locks", flush=True)
    return lost
