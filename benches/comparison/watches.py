"""Measures how long after the leader's response a watch on a follower reports a grant."""

import contextlib
import http.client
import json
import statistics
import time

from .clusters import PROBE_SECS_MAX, RaftLock, call
from .loads import SLACK_SECS, generator
from .processes import HOST

GRANTS = 200


def median_delay(cluster: RaftLock, prefix: str) -> float:
    """Returns the median delay in seconds. No lock name may start with `prefix` yet."""
    leader, follower = (http.client.HTTPConnection(HOST, port, timeout=PROBE_SECS_MAX) for port in (cluster.leader(), cluster.follower()))
    with contextlib.closing(leader), contextlib.closing(follower):
        follower.request("POST", "/raftlock.v1.RaftLock/Watch", json.dumps({"prefix": prefix}), {"content-type": "application/json"})
        events = follower.getresponse()
        # The initial listing.
        events.readline()
        delays = []
        for number in range(GRANTS):
            call(leader, "RaftLock/Lock", {"resourceId": f"{prefix}{number}", "clientId": "watched", "ttlSeconds": SLACK_SECS})
            granted = time.monotonic()
            (lock,) = json.loads(events.readline())["locks"]
            delays.append(time.monotonic() - granted)
            assert lock["resourceId"] == f"{prefix}{number}"
    return statistics.median(delays)


def median_delay_under_load(cluster: RaftLock, prefix: str) -> float:
    """Like `median_delay`, while another caller acquires and releases a lock."""
    seconds = 10
    with generator(cluster, "pairs", 1, seconds, 1, cluster.targets()) as driver:
        driver.await_start(seconds)
        return median_delay(cluster, prefix)
