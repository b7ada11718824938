"""Writes RESULTS.md, and the table in the project's README."""

import re
import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from .processes import ROOT
from .record import KEY, PACKAGED, Comparison, Medians
from .systems import CONNECTIONS, FEW, GATEWAY, HOT, MANY
from .workloads import SUMMARY

COLUMNS = {"pairs:1": "1 caller", "pairs:256": "256 callers", HOT: "Handovers", FEW: "256 connections", MANY: "4,096 connections"}
CLIENTS = {
    "rust": "Rust",
    "python-asyncio": "Python with asyncio",
    "python-threads": "Python with threads",
    "go": "Go",
    "java": "Java",
    "javascript": "JavaScript",
    GATEWAY: "Redis gateway",
}
APIS = {"stream": "Session streams (Rust, Python)", "json": "JSON (Go, Java, JavaScript)"}
#: Each peer's name, its setup, and what it guarantees.
PEERS = {
    "etcd": (
        "etcd",
        "Three servers. One transaction and one delete; the lock service for handovers",
        "Consensus, automatic failover, fencing token, FIFO queue",
    ),
    "zookeeper": (
        "ZooKeeper",
        "Three servers. One ephemeral znode per lock; the standard lock recipe for handovers",
        "Consensus, automatic failover, fencing token, FIFO queue",
    ),
    "postgresql": (
        "PostgreSQL",
        "A primary and a synchronous standby. One row per lock; an advisory lock as the queue",
        "On disk on both servers, with a fencing token. Failover needs another tool, and writes block while the standby is down",
    ),
    "redlock": (
        "Redlock on Redis",
        "Three independent servers with `appendfsync always`. `SET NX` and `DELEX` on all three",
        "On disk on a majority. No consensus, fencing token or queue. A jump of a server's wall clock can expire a lock early",
    ),
}
#: The systems and cells that are measured by default.
PUBLISHED = [*CLIENTS, *APIS, *PEERS], list(COLUMNS)
#: The rows that compare the packaged server with the ordinary build.
BUILDS = {
    prefix + name: f"{title}, {build}"
    for name, title in (("rust", "Rust"), ("stream", "Session streams"), ("json", "JSON"))
    for prefix, build in (("", "packaged"), ("ordinary-", "`cargo install`"))
}
LATENCIES = {"floor": "a bare fsync with three writers", "sequential": "a pair with 1 caller", "loaded": "a pair with 256 callers"}
SHARED = [cell for cell in COLUMNS if cell not in CONNECTIONS]


def render(steps: dict[str, Any]) -> None:
    results, summary = Medians(steps[KEY]), steps[SUMMARY]
    comparison = steps[KEY]
    peers = {name: f"{texts[0]} {comparison['versions'][name]}" for name, texts in PEERS.items()}

    def ours(titles: Mapping[str, str]) -> dict[str, str]:
        return {name: f"**RaftLock:** {title}" for name, title in titles.items()}

    def own(workload: str, figure: str, unit: str, scale: float = 1) -> str:
        return spread([each[workload][figure] * scale for each in summary["rounds"]], f" {unit}")

    operations = [
        *(
            [f"Latency of {title}, {percentile}", own(name, f"{percentile}_us", "ms", 1e-3)]
            for name, title in LATENCIES.items()
            for percentile in ("p50", "p99")
        ),
        ["Longest time without a grant when the leader is killed, p50", own("failover", "p50_us", "ms", 1e-3)],
        ["The same for a planned leadership transfer", own("transfer", "p50_us", "ms", 1e-3)],
        ["First grant after killing all servers, with 1,000,000 locks", own("restart", "p50_us", "s", 1e-6)],
        ["Memory per held lock, with 1,000,000 held", own("held", "rss_bytes_per_lock", "B")],
        ["Memory per connection, with its stream and session", own("connections", "rss_bytes_per_connection", "KiB", 2**-10)],
    ]
    (ROOT / "benches/RESULTS.md").write_text(f"""\
# Benchmark results

## Running the benchmarks

`cargo bench` needs no other tools, and runs four benchmarks:

| Benchmark | What it measures |
|---|---|
| `lock_throughput` | Acquire/release pairs through the Rust SDK, on one and on three in-process servers, with 1 to 256 callers |
| `lock_table` | Commands per second that the state machine applies on one core, without disk or network |
| `store_append` | Appends to the Raft log, beside a bare write and fsync of the same size |
| `session_codec` | Encoding and decoding the messages of a session stream |

```sh
cargo bench --bench lock_throughput         # run one of them
raftlock bench pairs --endpoints s1:50051   # measure your own cluster; --help lists more workloads
benches/compare                             # repeat the comparison below; --help says how to install the other systems
benches/compare workloads                   # repeat the latency, failover and memory results
```

A **pair** is one acquire followed by one confirmed release. Each result below is a median, followed by the range of all runs.

## One client process

Pairs per second. Each caller has its own lock, except for handovers, where 64 callers wait for one lock.

{matrix(results, ours(CLIENTS) | peers, SHARED)}

Callers share one connection, with these exceptions. Each caller has its own connection to the Redis gateway, and to ZooKeeper for handovers.
PostgreSQL has a pool of 64. Redlock has no queue, and neither has the gateway, whose callers poll.

{standing(results, "rust", "the Rust client", SHARED)}

## Many client processes

Pairs per second. Each caller has its own lock, and its own connection without TLS. JSON is one `Lock` call and one `Unlock` call over HTTP/1.1.
See also [Sizing for many clients](../docs/operations/deploying.md#sizing-for-many-clients).

{matrix(results, ours(APIS) | peers, CONNECTIONS)}

{standing(results, "json", "JSON", CONNECTIONS)}

{packaged_section(steps[PACKAGED]) if PACKAGED in steps else ""}## Latency, failover and memory

Measured with the Rust SDK. For frozen leaders and slow networks, see [Networking](../docs/operations/networking.md#failover).
A pair waits for two consecutive fsyncs, so the first two rows show the floor that the disk sets. `raftlock bench floor` measures your own disk.

{table(["Measurement", "Result"], operations)}

These results are a separate run of {len(summary["rounds"])} rounds on commit {summary["commit"]}: {summary["machine"]}.

## Method

All servers and the load generator share one machine. For the first two tables, it has {comparison["machine"]}.
Clients connect to the leader, and every system fsyncs each change. RaftLock runs three servers with default settings, built as by `cargo install`.

{table(["System", "Setup", "Guarantee for a granted lock"], [[peers[name], *texts[1:]] for name, texts in PEERS.items()])}

The comparison is one run, on commit {comparison["commit"]} ({comparison["date"]}). The systems take turns in {len(comparison["rounds"])} rounds.
Each cell lasts at least {comparison["secs"]:g} s, and long enough for ten pairs per caller. JIT compilers warm up for about a minute at most, so the results
for ZooKeeper and Java are lower bounds. With one client process, RaftLock is measured through its real clients. The Redis gateway, the other systems
and many connections get a minimal load generator in C, which leaves more CPU time to the servers.

The [profile](profile.md) shows where CPU time and memory go.
""")
    readme = ROOT / "README.md"
    readme.write_text(
        re.sub(r"^\| System \| 1 caller .*?\n(?=\n)", overview(results, peers) + "\n", readme.read_text(), flags=re.MULTILINE | re.DOTALL)
    )


def packaged_section(run: Comparison) -> str:
    return f"""\
## Packaged server

The other tables measure the server that `cargo install` builds. The [x86-64 packages](../docs/operations/deploying.md#packages) add profile-guided
optimization. This table compares the two servers in pairs per second, with the same ordinarily built clients.

{matrix(Medians(run), BUILDS | {"zookeeper": f"ZooKeeper {run['versions']['zookeeper']}"}, list(COLUMNS))}

Compare these rows only with each other. They are a separate run of {len(run["rounds"])} rounds on commit {run["commit"]}: {run["machine"]}.

"""


def overview(results: Medians, peers: Mapping[str, str]) -> str:
    """The README's table. A row with several systems shows the range of their medians."""
    rows = {
        "RaftLock, Rust": ["rust", "stream"],
        "RaftLock, Python": ["python-asyncio", "python-threads", "stream"],
        "RaftLock, Go, Java and JavaScript": ["go", "java", "javascript", "json"],
    } | {title: [name] for name, title in peers.items()}
    cells = [*SHARED, FEW]

    def medians(systems: Sequence[str], cell: str) -> str:
        values = sorted(median for system in systems if (median := results.get(system, cell)))
        return " to ".join(dict.fromkeys(map(rounded, values[:1] + values[-1:]))) or "no queue"

    return table(
        ["System", *(COLUMNS[cell] for cell in cells)], [[title, *(medians(of, cell) for cell in cells)] for title, of in rows.items()]
    )


def matrix(results: Medians, titles: Mapping[str, str], cells: Sequence[str]) -> str:
    def result(system: str, cell: str) -> str:
        values, failed = results.values(system, cell), results.failed(system, cell)
        return "; ".join(filter(None, [spread(values) if values else "", failed])) or "-"

    rows = [[title, *(result(system, cell) for cell in cells)] for system, title in titles.items()]
    return table(["System", *(COLUMNS.get(cell, cell) for cell in cells)], rows)


def standing(results: Medians, system: str, title: str, cells: Sequence[str]) -> str:
    """A sentence on the peers whose whole range is above that of `system`."""
    leads = []
    for cell in cells:
        best = max(results.values(system, cell))
        if ahead := [texts[0].split()[0] for name, texts in PEERS.items() if min(results.values(name, cell), default=0) > best]:
            names = f"{', '.join(ahead[:-1])} and {ahead[-1]} are" if ahead[1:] else f"{ahead[0]} is"
            leads.append(f"With {COLUMNS[cell].lower()}, {names} faster than {title} in every run.")
    return " ".join(leads) or f"No other system is faster than {title} in every run."


def spread(values: Sequence[float], unit: str = "") -> str:
    return f"{rounded(statistics.median(values))}{unit} ({rounded(min(values))} to {rounded(max(values))})"


def rounded(value: float) -> str:
    """Two significant digits."""
    value = float(f"{value:.2g}")
    return f"{value:,.0f}" if value >= 10 else f"{value:#.2g}"


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join([f"| {' | '.join(header)} |", "|---" * len(header) + "|", *(f"| {' | '.join(row)} |" for row in rows)])
