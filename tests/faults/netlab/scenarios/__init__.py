"""The scenarios. The first lines of each file state what must hold."""

from ..case import Case
from . import bad_links, dns, failover, ipv6, latency, load_balancer, placement

SCENARIOS: dict[str, list[Case]] = {
    "latency": latency.CASES,
    "dns": dns.CASES,
    "load-balancer": load_balancer.CASES,
    "failover": failover.CASES,
    "bad-links": bad_links.CASES,
    "placement": placement.CASES,
    "ipv6": ipv6.CASES,
}
