"""A short selection: a minute at 100 ms, and the cases whose limits leave room for a slow machine."""

from functools import partial

from ..case import Case
from . import dns, latency, load_balancer, placement

CASES = [
    Case("latency/3-servers-100ms", partial(latency.slow_cluster, size=3, round_trip_ms=100), weight=4),
    Case("load-balancer/haproxy-follower", partial(load_balancer.partition, kind="haproxy", role="follower"), weight=2),
    Case("dns/rolling-restart-first-dead", dns.rolling_restart, weight=2),
    Case("placement/far-tiebreaker-80ms", placement.far_tiebreaker, weight=2),
]
