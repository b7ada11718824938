"""Writes RESULTS.md, and the figures in the project's README."""

import re
import statistics
from collections.abc import Mapping, Sequence

from . import production
from .catalog import COLD, DROPPED, JAVA_WARM_SECS, JSON_CLIENTS, NODE_WARM_SECS, RIVALS, ZOOKEEPER_WARM_SECS
from .features import report
from .loads import SETTLE_PAIRS, SETTLE_PAIRS_PER_CALLER, WARM_PAIRS, WARM_SECS_MAX
from .markdown import rounded, table
from .processes import ROOT, Failure
from .ratios import Ratio
from .record import Medians
from .systems import BUSY, FEW, FOLLOWER, HOT, LISTED, MANY, ONE

COLUMNS = {ONE: "1 caller", BUSY: "256 callers", HOT: "Handovers", FEW: "256 connections", MANY: "4,096 connections"}
SHARED = [ONE, BUSY, HOT]
CLIENTS = {
    "rust": "Rust",
    "go": "Go",
    "java": "Java",
    "python-threads": "Python",
    "python-asyncio": "Python with asyncio",
    "javascript": "JavaScript",
}
#: Each library's name, and how it is used.
LIBRARIES = {
    "zookeeper-client": ("`zookeeper-client`", "`Client::lock` on one tokio thread, with an explicit delete to confirm the release"),
    "etcd-client": ("`etcd-client`", "etcd's lock service, with one lease per caller"),
    "rslock": ("rslock", "Redlock on one tokio thread, with one `LockManager` for all callers"),
    "concurrency": ("etcd's `concurrency`", "`Mutex`, with one session for all callers, or one each for handovers"),
    "curator": ("Curator", "`InterProcessMutex` on ZooKeeper, with persistent parent znodes"),
    "kazoo": ("kazoo", "`Lock` on ZooKeeper, with threads"),
    "pottery": ("pottery", "`Redlock`, with threads and hiredis"),
}
APIS = {"stream": "session streams", "json": "JSON"}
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
ROUND_TRIPS = "Redlock needs one round trip per operation, and Raft two: to the leader, and from there to a follower."
LATENCIES = {"fsync:3": "a bare fsync with three writers", "latency:1": "a pair with 1 caller", "latency:256": "a pair with 256 callers"}


def render(results: Medians) -> None:
    write_results(results)
    readme = ROOT / "README.md"
    text, count = re.subn(r"(?<=\n## Performance\n\n).*?(?=\n## )", lambda _: overview(results), readme.read_text(), flags=re.DOTALL)
    if count != 1:
        raise Failure("README.md must have one section named Performance")
    readme.write_text(text)


def overview(results: Medians) -> str:
    """The README's section."""

    def against(client: str, rival: str, cell: str) -> str:
        return f"{rounded(results.get(client, cell))}: {lead(results, client, rival, cell).verdict()}"

    rows = [
        [CLIENTS[client], LIBRARIES[RIVALS[client][0]][0], *(against(client, RIVALS[client][0], cell) for cell in SHARED)]
        for client in ("rust", "go", "java")
    ]
    latency, failover = (rounded(results.get("workloads", cell) / 1000) for cell in ("latency:1", "failover:5"))
    return f"""\
Acquire/release pairs per second, on three servers that fsync each change and share {results.comparison["machine"].split(" (")[0]} with the callers.
Each ratio is the median over back-to-back runs of the two libraries, with its confidence interval. "Level" means that the interval includes 1:

{table(["Language", "Other library", *(COLUMNS[cell] for cell in SHARED)], rows)}

{faster_libraries(results)} A handover passes one lock among 64 waiters.
A pair takes {latency} ms. Grants pause for {failover} ms if the leader is killed, and for [up to 2 s](docs/operations/networking.md#failover) if its machine is lost.
The [full results](benches/RESULTS.md) have the method, Python, Redis, mTLS and every feature. To measure your own machine, run `cargo bench`.
"""


def lead(results: Medians, client: str, rival: str, cell: str) -> Ratio:
    return Ratio.of(results.ratios((client, cell), (rival, cell)))


def library_table(results: Medians) -> str:
    titles: dict[str, str] = {}
    for client, language in CLIENTS.items():
        titles[client] = f"**RaftLock: {language}**"
        if client == "rust":
            titles[DROPPED] = "**RaftLock: Rust,** dropping the guard without waiting for the release"
        titles |= {rival: LIBRARIES[rival][0] for rival in RIVALS.get(client, [])}
    rows = [
        [title, *(result(results, name, cell) for cell in SHARED), spread(results.values(name, ONE, "client_us"), " µs")]
        for name, title in titles.items()
    ]
    return table(["Library", *(COLUMNS[cell] for cell in SHARED), "Client CPU time per pair, 1 caller"], rows)


def follower_table(results: Medians) -> str:
    def row(title: str, system: str, addresses: str, cells: Sequence[str]) -> list[str]:
        figures = (f"{result(results, system, cell)}, {share(results, system, cell)}" for cell in reversed(cells))
        return [title, addresses, *figures]

    rows = []
    for client in JSON_CLIENTS:
        title = f"**RaftLock: {CLIENTS[client]}**"
        rows += [row(title, client, "All three", LISTED), row(title, client, "One follower", FOLLOWER)]
        rows += [row(LIBRARIES[rival][0], rival, "All three", LISTED) for rival in RIVALS.get(client, [])]
    return table(["Library", "Addresses", COLUMNS[ONE], COLUMNS[BUSY]], rows)


def production_table(results: production.Results) -> str:
    cells = {(cell["client"], cell["cell"]): cell for cell in results["cells"]}

    def row(client: str) -> list[str]:
        measured = (cells[client, name] for name in (ONE, BUSY))
        return [CLIENTS[client], *(f"{rounded(production.rate(cell))}, {production.ratio(cell)}" for cell in measured)]

    return table(["Client", COLUMNS[ONE], COLUMNS[BUSY]], map(row, production.CLIENTS))


def share(results: Medians, system: str, cell: str) -> Ratio:
    """The ratio to the same library with as many callers on the leader."""
    return Ratio.of(results.ratios((system, cell), (system, f"pairs:{cell.split(':')[1]}")))


def operations_table(results: Medians) -> str:
    def own(cell: str, unit: str, scale: float = 1, figure: str = "value") -> str:
        return spread([value * scale for value in results.values("workloads", cell, figure)], f" {unit}")

    rows = [
        *(
            [f"Latency of {title}, {percentile}", own(cell, "ms", 1e-3, figure)]
            for cell, title in LATENCIES.items()
            for percentile, figure in (("p50", "value"), ("p99", "p99_us"))
        ),
        ["Longest gap between grants when the leader is killed, p50", own("failover:5", "ms", 1e-3)],
        ["Longest gap between grants during a leadership transfer, p50", own("transfer:3", "ms", 1e-3)],
        ["First grant after killing all servers, with 1,000,000 locks", own("restart:1000000", "s", 1e-6)],
        ["Memory per held lock, with 1,000,000 held", own("lock-memory:1000000", "B")],
        ["Memory per connection, with its stream and session", own("connection-memory:4000", "KiB", 2**-10)],
    ]
    return table(["Measurement", "Result"], rows)


def write_results(results: Medians) -> None:
    comparison = results.comparison
    versions = comparison["versions"]
    peers = {name: f"{texts[0]} {versions[name.replace('redlock', 'redis')]}" for name, texts in PEERS.items()}
    ours = {name: f"**RaftLock: {title}**" for name, title in (APIS | {"rust": "Rust client", "gateway": "Redis gateway"}).items()}
    ceilings = {api: rounded(1e6 / results.get(f"{api}-2-threads", FEW, "main_thread_us")) for api in APIS}
    features = report.load(report.RESULTS)
    recommended = production.load(production.RESULTS)
    cold_loss = 1 - results.get(COLD, ONE) / results.get("stream", ONE)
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
benches/compare                             # reproduce the comparison below; --help says how to install the other systems
benches/compare production                  # reproduce the table of the production setup
benches/compare features                    # reproduce the tables of features
```

A **pair** is one acquire followed by one confirmed release. Each result below is a median, followed by the range of all rounds.
Where two ranges overlap, the difference may be noise. The machine's speed drifts, so compare results only within one run. A ratio is
the median of the ratios of adjacent turns, followed by its confidence interval (at least 93%). Where that includes 1, the two are level.

## Lock libraries

Pairs per second from one process that is connected to the leader. Each caller has its own lock, except for handovers, where 64 callers wait for one lock.

{library_table(results)}

{faster_libraries(results)} {ROUND_TRIPS}
Redlock has no queue, and so no handovers. pottery is limited by its own CPU time, and says little about the speed of Redis.
A dropped guard's release usually shares a commit with the caller's next acquire. In all other rows, the caller waits for each release.

### Starting on a follower

Applications usually list all servers, and two times in three the first is a follower. The table shows pairs per second in that setup, and the ratio to the
same library on the leader.

{follower_table(results)}

- **Go, Java and JavaScript** look for the leader once they are busy, and send new calls there. With one address they cannot move, so the "One follower" rows
  show the cost behind a load balancer that picks a follower, or with a Kubernetes Service as the only endpoint. The
  [recommended endpoints](../docs/operations/kubernetes.md#endpoints) also list the pods, so clients can move.
- **etcd's client** does not stay on one server. It sends its calls to all three in turn, so two in three go through a follower.
- **Curator** keeps its session on the server that it connected to.
- **Rust and Python** are not in the table. They move to the leader when they first connect, and again once they are busy.

### The production setup

Pairs per second with mTLS, an ACL file with a quota, the lock history, a default maximum hold time, and a leader that has changed since the client connected.
Each rate is followed by its ratio to the plain setup in the same run, and is not comparable with the tables above. The [profile](profile.md#the-production-setup) shows where the difference goes.

{production_table(recommended)}

This table comes from one run on commit {recommended["commit"]} ({recommended["date"]}). Each setup has its own warm cluster and client process, and the two take short turns
in random order. After the leadership transfer, each client runs for {production.FOLLOW_SECS} s before it is measured.

## Servers

Pairs per second from a minimal load generator in C, which leaves almost all CPU time to the servers. In the last two columns, each caller has its own
connection. The generator cannot share a RaftLock connection among callers, so the table repeats the Rust client's row.

{matrix(results, ours | peers | {"floor": "Floor"}, list(COLUMNS))}

{standing(results)}

The **floor** is a minimal leader-based replicated log: three processes in C that commit each batch to SQLite, and keep no locks.
Rust and Python use session streams, and the other clients use JSON. In the first three columns, callers share one connection per server, except on the
Redis gateway, on ZooKeeper for handovers, and on PostgreSQL, which has a pool of 64. The gateway has no queue, so its callers poll.

### Throughput ceiling

One thread runs Raft, however many cores a server has. From that thread's CPU time per pair with 256 connections and `--threads 2`, we estimate a ceiling of
{ceilings["stream"]} pairs per second on session streams, and {ceilings["json"]} over JSON.

## Features

Each cell has an operation's time as a multiple of that interface's plain pair, and in parentheses its commits. A slash separates two inputs, and a dash means
that the interface lacks the feature, or that the benchmark does not measure it there. A pair on the command line is `raftlock run NAME -- true`.

{report.cost_table(features)}

- **The gateway acquires one key at a time,** in name order. With concurrent acquires, two scripts could each get a key that the other needs.
- **`once` and `--lock-delay` wait 10 ms** after the command has exited, in case a service manager has signaled both processes.
- **Go, JavaScript and Java learn of a revocation at their next renewal.**
- **In Rust and Python,** a lock without automatic renewal opens and closes its own session. On the measured commit, so did one with a maximum hold time.

The command line, beside etcd's on the same machine. Each operation includes the start of a process, except for handovers and watches:

{report.etcd_table(features)}

These two tables come from one run on commit {features["commit"]} ({features["date"]}). Each figure is the median of up to 60 operations by one caller on the leader, in
turns with plain pairs. The client libraries get their commands through a pipe, which adds to both times. The three servers use TLS among themselves.

## Latency, failover and memory

Measured with `raftlock bench`, which uses the Rust client. For frozen leaders and slow networks, see [Networking](../docs/operations/networking.md#failover).
A pair waits for two consecutive fsyncs. `raftlock bench floor` measures your own disk.

{operations_table(results)}

On a virtual machine that [stalls periodically](profile.md#tail-latency), the p99 with one caller can be several times higher.

## Method

Except for the features and the production setup, all tables come from one run, on commit {comparison["commit"]} ({comparison["date"]}). Servers and clients share one machine: {comparison["machine"]}.
Clients connect without TLS, to the leader unless stated otherwise, and every system fsyncs each change. RaftLock runs three servers with default settings, built as by `cargo install`.
The [x86-64 packages](../docs/operations/deploying.md#packages) are faster, because of [profile-guided optimization](profile.md#profile-guided-optimization).

{table(["System", "Setup", "Guarantee for a granted lock"], [[peers[name], *texts[1:]] for name, texts in PEERS.items()])}

{table(["Library", "Lock"], [[f"{title} {versions[name]}", usage] for name, (title, usage) in LIBRARIES.items()])}

The systems take turns in {len(comparison["rounds"])} rounds. Each cell lasts at least {comparison["secs"]:g} s, and long enough for ten pairs per caller.
The runtimes are Go {versions["go"]}, Java {versions["java"]} and Node.js {versions["node"]}. ZooKeeper warms up for {ZOOKEEPER_WARM_SECS} s, each Java library for {JAVA_WARM_SECS} s and
Node.js for {NODE_WARM_SECS} s. Those libraries warm up again before each turn, and Node.js runs with `--no-memory-reducer` to keep its compiled code.
A longer warm-up may improve their results. ZooKeeper runs with the fastest settings that we found for two cores.

Before each turn, every system's servers warm up with {WARM_PAIRS:,} pairs from one caller, for at most {WARM_SECS_MAX} s. Without the warm-up, single-caller throughput
on a session stream is {cold_loss:.0%} lower, because a new RaftLock server's WAL is still growing for roughly the first 1,000 pairs.

A library with all three addresses gets the followers first and the leader last. ZooKeeper's client shuffles the list, so Curator reconnects until its session is on
the first follower, and its ensemble tracker is off. Each of these clients completes at least {SETTLE_PAIRS} pairs, plus {SETTLE_PAIRS_PER_CALLER} per caller, before it is measured,
so the results omit the time before it finds the leader. In the other library measurements, a new client runs for a tenth of the cell's duration first.

Two checks show that each library really holds its locks. A second process must wait while the first holds a lock, and in every library measurement,
the servers must record at least two writes per pair.

The [profile](profile.md) shows where CPU time and memory go.
""")


def listing(results: Medians) -> str:
    """Everything that a run has measured."""
    cells = dict.fromkeys((row["system"], row["cell"]) for row in results.rows)
    return table(["system", "cell", "result"], [[system, cell, result(results, system, cell)] for system, cell in cells])


def matrix(results: Medians, titles: Mapping[str, str], cells: Sequence[str]) -> str:
    rows = [[title, *(result(results, system, cell) for cell in cells)] for system, title in titles.items()]
    return table(["System", *(COLUMNS[cell] for cell in cells)], rows)


def result(results: Medians, system: str, cell: str) -> str:
    values = results.values(system, cell)
    return "; ".join(filter(None, [spread(values) if values else "", results.failed(system, cell)])) or "-"


def standing(results: Medians) -> str:
    """Names the peers whose median is above that of every RaftLock row."""
    columns_by_leaders: dict[str, list[str]] = {}
    for cell, column in COLUMNS.items():
        medians = {name: results.get(name, cell) for name in (*APIS, "rust", *PEERS) if results.values(name, cell)}
        best = max(median for name, median in medians.items() if name not in PEERS)
        if ahead := [PEERS[name][0].split()[0] for name, median in medians.items() if median > best]:
            columns_by_leaders.setdefault(subject(ahead), []).append(column.lower())
    leads = (
        f"With {' or '.join(columns)}, {leaders} faster than RaftLock's best result." for leaders, columns in columns_by_leaders.items()
    )
    return " ".join(leads) or "No other system is faster than RaftLock."


def faster_libraries(results: Medians) -> str:
    """Names the libraries that are faster than RaftLock's client in the same language. A library that is level does not count."""
    leads = []
    for cell in SHARED:
        measured = [(client, rival) for client, rivals in RIVALS.items() for rival in rivals if results.values(rival, cell)]
        if ahead := [LIBRARIES[rival][0] for client, rival in measured if lead(results, client, rival, cell).high < 1]:
            leads.append(f"**With {COLUMNS[cell].lower()}, {subject(ahead)} faster than RaftLock.**")
    return " ".join(leads) or "None of these libraries is faster than RaftLock."


def subject(names: Sequence[str]) -> str:
    """Such as `etcd is`, or `etcd and Redis are`."""
    return f"{', '.join(names[:-1])} and {names[-1]} are" if names[1:] else f"{names[0]} is"


def spread(values: Sequence[float], unit: str = "") -> str:
    return f"{rounded(statistics.median(values))}{unit} ({rounded(min(values))} to {rounded(max(values))})"
