"""The scenarios. The first lines of each file state what must hold."""

from ..case import Case
from . import bad_links, dns, failover, grpc_proxy, ipv6, latency, load_balancer, placement, stream_limits, watches

SCENARIOS: dict[str, list[Case]] = {
    "latency": latency.CASES,
    "dns": dns.CASES,
    "load-balancer": [*load_balancer.CASES, *grpc_proxy.CASES, *stream_limits.CASES],
    "failover": failover.CASES,
    "bad-links": bad_links.CASES,
    "watches": watches.CASES,
    "placement": placement.CASES,
    "ipv6": ipv6.CASES,
}
