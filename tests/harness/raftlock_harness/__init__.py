"""The harness of all tests in Python. Only `pytest_plugin` needs more than the standard library.

wait            the one limit on waiting, and polling
process         the binary under test, and child processes
rig             starts servers, clusters and gateways, and cleans up
proxy           latency and partitions on loopback
namespaces      private networks, and hosts in them
resp            a Redis client
pytest_plugin   the `rig` fixture and the `performance` marker
"""

from .process import RAFTLOCK, ROOT, Process, attempt, environment, run
from .proxy import Proxy
from .rig import PATIENT_ELECTIONS, Cluster, Rig, Server, Service
from .wait import WAIT_SECONDS, until, until_async

__all__ = [
    "PATIENT_ELECTIONS",
    "RAFTLOCK",
    "ROOT",
    "WAIT_SECONDS",
    "Cluster",
    "Process",
    "Proxy",
    "Rig",
    "Server",
    "Service",
    "attempt",
    "environment",
    "run",
    "until",
    "until_async",
]
