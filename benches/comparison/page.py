"""The comparison in RESULTS.md, which `workloads.py` writes."""

from collections.abc import Iterable, Sequence

from .fleet import CONNECTIONS, FEW, FSYNC, LATENCIES, LOADED, ROUND_TRIP, SLOWDOWN
from .record import Medians
from .systems import GATEWAY, GATEWAY_CELL, HOT, PAIRS, RENEW, SHARED_GATEWAY

TITLES = {
    "rust": "**RaftLock, Rust**",
    "python-asyncio": "**RaftLock, Python with asyncio**",
    "python-threads": "**RaftLock, Python with threads**",
    "go": "**RaftLock, Go**",
    "go-follower": "**RaftLock, Go, through a follower**",
    "java": "**RaftLock, Java**",
    "javascript": "**RaftLock, JavaScript**",
    "redlock": "Redlock",
    "waitaof": "Redis with `WAITAOF`",
    "zookeeper": "ZooKeeper",
    "postgresql": "PostgreSQL",
    "etcd": "etcd",
    "floor": "Floor",
}
#: Each peer's setup, and what it guarantees.
PEERS = {
    "redlock": (
        "Three independent servers with `appendfsync always`. `SET NX` and `DELEX` on all three",
        "On disk on a majority. No consensus, fencing token or queue. A jump of a server's wall clock can expire a lock early",
    ),
    "waitaof": (
        "A primary and two replicas with `appendfsync always`. `SET NX` and `DELEX`, with one `WAITAOF 1 1` per pipeline",
        "On disk on two servers. A failover can promote the replica that lacks the lock. No fencing token or queue",
    ),
    "zookeeper": (
        "Three servers. One ephemeral znode per lock, all in one session; the standard lock recipe for handovers",
        "Consensus, automatic failover, fencing token, FIFO queue",
    ),
    "postgresql": (
        "A primary and a synchronous standby, with up to 64 connections. One row per lock; an advisory lock as the queue",
        "On disk on both servers, with a fencing token. Failover needs another tool, and writes block while the standby is down",
    ),
    "etcd": (
        "Three servers. One transaction and one delete; the lock service for handovers",
        "Consensus, automatic failover, fencing token, FIFO queue",
    ),
    "floor": (
        "Three minimal C processes, with one SQLite commit per batch",
        "Not a lock service. It shows what a durable quorum costs on this machine",
    ),
}
WITHOUT_QUEUE = ("redlock", "waitaof", GATEWAY, SHARED_GATEWAY)
COLUMNS = PAIRS[::-1]
FLEET_TITLES = {
    "stream": "**RaftLock, session streams**",
    "stream-2-threads": "**RaftLock, session streams, `--threads 2`**",
    "json": "**RaftLock, JSON**",
    "json-2-threads": "**RaftLock, JSON, `--threads 2`**",
}
FLEET_PEERS = ("redlock", "waitaof", "zookeeper", "postgresql", "etcd")


def section(results: Medians) -> str:
    if not results.comparison:
        return "Not measured. Run `benches/compare` to add the comparison."
    versions, rounds, seconds = results.comparison["versions"], len(results.comparison["rounds"]), results.comparison["secs"]
    callers = [cell.split(":")[1] for cell in COLUMNS]
    cpu, client_cpu = (
        [[title, *(figure(results, name, cell, cost) for cell in COLUMNS)] for name, title in TITLES.items()]
        for cost in ("server_us_per_pair", "client_us_per_pair")
    )
    setups = [["RaftLock", "Three servers", "Consensus, automatic failover, fencing token, FIFO queue"]]
    setups += [[f"{TITLES[name]} ({versions[name]})" if name in versions else TITLES[name], *texts] for name, texts in PEERS.items()]
    cores = results.get("go", RENEW)
    renewals = (
        "" if cores is None else f"\n\nA Go client that holds 10,000 locks with a 30 s TTL costs the servers {cores:.0%} of one core."
    )
    return f"""\
Pairs per second, by the number of concurrent callers, each with its own lock. The last column is handovers per second of one lock with 64 waiters.

{throughput(results, TITLES)}

CPU time per pair in µs, summed over all servers:

{table(["System", *callers], cpu)}{renewals}

The client's CPU time per pair in µs. For the other systems, the client is the load generator in C.

{table(["System", *callers], client_cpu)}

{table(["System", "Setup", "Guarantee for a granted lock"], setups)}

The systems take turns in {rounds} rounds of about {seconds:g} s per cell. Clients connect to the leader unless noted.
JIT compilers warm up first, for less than a minute each, so the results for ZooKeeper and Java are lower bounds.
RaftLock is measured through its real clients. The other systems get a minimal load generator in C, which leaves more CPU time to their servers."""


def gateway_section(results: Medians) -> str:
    """Empty until the gateway has been measured."""
    if not results.comparison:
        return ""
    rounds, seconds = len(results.comparison["rounds"]), results.comparison["secs"]
    titles = {
        GATEWAY: "**RaftLock's gateway, one connection per caller**",
        SHARED_GATEWAY: "**RaftLock's gateway, one shared connection**",
        "etcd": f"etcd {results.comparison['versions'].get('etcd', '')}".strip(),
    }
    figures = ("value", "server_us_per_pair")
    rows = [[title, *(figure(results, system, GATEWAY_CELL, name) for name in figures)] for system, title in titles.items()]
    return f"""

### Redis gateway

{GATEWAY_CELL.split(":")[1]} callers, each with its own lock, use one `raftlock redis` process, which connects to the leader.
A pair is `SET NX PX` and a compare-and-delete script, as the Redis lock libraries send them. CPU time includes the gateway.

{table(["System", "Pairs/s", "CPU time per pair in µs"], rows)}

The systems take turns in {rounds} rounds of {seconds:g} s, all with the load generator in C."""


def fleet_section(results: Medians) -> str:
    """Empty until `benches/compare fleet` has run."""
    if not results.comparison:
        return ""
    versions, rounds, seconds = results.comparison["versions"], len(results.comparison["rounds"]), results.comparison["secs"]
    titles = FLEET_TITLES | {name: f"{TITLES[name]} ({versions[name]})" if name in versions else TITLES[name] for name in FLEET_PEERS}
    few, many, rate = (f"{int(cell.split(':')[1]):,}" for cell in (*CONNECTIONS, LOADED))
    figures = ("value", "server_us_per_pair", "client_us_per_pair")
    header = ["System", *(f"{name}, {count}" for name in ("Pairs/s", "Server CPU", "Client CPU") for count in (few, many))]
    pairs = [[title, *(figure(results, name, cell, each) for each in figures for cell in CONNECTIONS)] for name, title in titles.items()]
    costs = ("leader_us_per_pair", "main_thread_us_per_pair")
    leader = [[title, *(figure(results, name, FEW, cost) for cost in costs)] for name, title in FLEET_TITLES.items()]
    latency = [[titles[name], *(figure(results, f"{name}-delayed", cell) for cell in LATENCIES)] for name in ("stream", "redlock", "etcd")]
    return f"""

### Many connections

{few} or {many} connections to the leader, without TLS, each with one caller and its own lock. Redlock has that many connections to each server.
JSON is one `Lock` call and one `Unlock` call over HTTP/1.1. CPU time is in µs per pair, and is summed over all servers.

{table(header, pairs)}

The leader's CPU time per pair in µs, with {few} connections. The main thread runs Raft and the lock table, so it limits a cluster on any number
of cores. With one thread, the default on two cores, it also serves the connections.
See [Sizing for many clients](../docs/operations/deploying.md#sizing-for-many-clients).

{table(["System", "All threads", "Main thread"], leader)}

Median acquire latency in ms, with a round-trip time of {ROUND_TRIP * 1e3:g} ms between any two machines and {FSYNC * 1e3:g} ms per fsync. \
The load has Poisson arrivals.
It is measured with {SLOWDOWN} times these delays at 1/{SLOWDOWN} of the rate, and divided by {SLOWDOWN}, so it leaves out most CPU time.
etcd's `--backend-batch-interval` is scaled with the delays.

{table(["System", "Idle", f"At {rate} pairs/s"], latency)}

The systems take turns in {rounds} rounds of about {seconds:g} s per cell, all with the load generator in C, which shares the cores with the servers.
ZooKeeper's JIT compiler warms up for less than a minute, so its results are lower bounds."""


def throughput(results: Medians, systems: Iterable[str]) -> str:
    def hand_overs(name: str) -> str:
        return "no queue" if name in WITHOUT_QUEUE else figure(results, name, HOT)

    rows = [[TITLES.get(name, name), *(figure(results, name, cell) for cell in COLUMNS), hand_overs(name)] for name in systems]
    return table(["System", *(cell.split(":")[1] for cell in COLUMNS), "Handovers"], rows)


def figure(results: Medians, system: str, cell: str, name: str = "value") -> str:
    median, failed = results.get(system, cell, name), results.failed(system, cell)
    if median is None:
        return "missing" if failed else "-"
    return f"{grouped(median)} ({failed})" if failed else grouped(median)


def grouped(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join([f"| {' | '.join(header)} |", "|---" * len(header) + "|", *(f"| {' | '.join(row)} |" for row in rows)])
