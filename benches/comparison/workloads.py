"""`benches/compare workloads`: measures RaftLock's latency, failover and scale. Also writes RESULTS.md."""

# This module predates the type checks.
# mypy: ignore-errors

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from . import clusters, loads, page, record
from .page import grouped, table
from .processes import ROOT

PROGRAM = ROOT / "target/release/raftlock"
PAGE = ROOT / "benches/RESULTS.md"

COUNTS = [1, 8, 64, 256, 1024]
# Each run takes five seconds, five times; the median counts.
SECS, ROUNDS = 5, 5


def run(*command, **more):
    """The lines that a command prints. One that fails ends the script, with what it said."""
    done = subprocess.run([str(part) for part in command], stdout=subprocess.PIPE, text=True, **more)
    if done.returncode != 0:
        sys.exit(f"{' '.join(map(str, command))}: exit code {done.returncode}\n{done.stdout}")
    return done.stdout.splitlines()


def bench(workload, *flags, wrapper=()):
    """The rows of one `raftlock bench`, with nodes of its own under target/, which is on a disk."""
    folder = ROOT / "target/bench"
    folder.mkdir(parents=True, exist_ok=True)
    lines = run(*wrapper, PROGRAM, "bench", workload, *flags, "--json", cwd=folder)
    return [json.loads(line) for line in lines]


def peer(kind: type[clusters.Cluster], cells: list[str], wrapper: Sequence[str] = ()) -> dict[str, str | float]:
    """Its version, and pairs per second for each `WORKLOAD:CLIENTS`."""
    with kind(wrapper) as cluster:
        rates: dict[str, str | float] = {"version": cluster.version()}
        for cell in cells:
            workload, clients = cell.split(":")
            rates[cell] = loads.on_peer(cluster, workload, int(clients), SECS)["value"]
    return rates


# ------------------------------------------------------------------------------------------------ steps


def by_clients(rows):
    return {str(row["clients"]): row for row in rows}


def step_pairs():
    """One of us and one of each peer in turn, so that all have the same hour."""
    counts, pairs = ",".join(map(str, COUNTS)), [f"pairs:{count}" for count in COUNTS]
    return {
        "session": by_clients(bench("pairs", "--clients", counts, "--secs", SECS)),
        "unary": by_clients(bench("pairs", "--clients", "256", "--secs", SECS, "--api", "unary")),
        "hot": by_clients(bench("hot", "--clients", "10,64,1024,10000", "--secs", SECS)),
        "etcd": peer(clusters.Etcd, [*pairs, "hot:64", "hot:1024"]),
        "redis": peer(clusters.Redis, pairs),
    }


def step_renew():
    alone = bench("pairs", "--clients", "64", "--secs", SECS)[0]
    return {"renew": bench("renew", "--clients", "100000", "--secs", 10)[0], "alone": alone}


def step_expire():
    alone = bench("pairs", "--clients", "64", "--secs", SECS)[0]
    return {"expire": bench("expire", "--clients", "100000")[0], "alone": alone}


def step_memory():
    return {
        "held": bench("held", "--clients", "1000000", "--secs", SECS)[0],
        "few": bench("held", "--clients", "1000", "--secs", SECS)[0],
        "waiters": bench("waiters", "--clients", "100000", "--secs", 1)[0],
        "sessions": bench("sessions", "--clients", "100000", "--secs", 1)[0],
        "connections": bench("connections", "--clients", "4000", "--secs", 1)[0],
    }


def step_snapshot():
    return bench("snapshot", "--clients", "1000000", "--secs", SECS)[0]


def step_restart():
    return bench("restart", "--clients", "1000000")[0]


def step_many():
    """Ten times as many; this takes minutes, and 12 GiB of memory."""
    return {
        "held": bench("held", "--clients", "10000000", "--secs", SECS)[0],
        "few": bench("held", "--clients", "1000", "--secs", SECS)[0],
    }


def step_restart_many():
    return bench("restart", "--clients", "10000000")[0]


def step_failover():
    return {
        "failover": bench("failover", "--kills", "50")[0],
        "transfer": bench("transfer", "--kills", "10")[0],
    }


def step_steady():
    return bench("steady", "--mins", "10")[0]


def step_open():
    """At 70 % of what the closed loop reached just before."""
    peak = max(row["per_s"] for row in bench("pairs", "--clients", "256,1024", "--secs", SECS))
    rate = int(0.7 * peak)
    return {"peak": peak, "open": bench("pairs", "--rate", rate, "--secs", SECS)[0]}


def step_light():
    """A single node that nobody asks anything."""
    stripped = ROOT / "target/results-stripped"
    run("strip", "-o", stripped, PROGRAM)
    size = stripped.stat().st_size
    stripped.unlink()
    with tempfile.TemporaryDirectory(dir=ROOT / "target") as data:
        began = time.monotonic()
        # Below the ports that Linux gives to the connections of other steps.
        listen = ["--listen=127.0.0.1:22051", "--peer-listen=127.0.0.1:22052", "--seeds=127.0.0.1:22052"]
        node = subprocess.Popen(
            [PROGRAM, "serve", f"--data-dir={data}/node", "--ballast=0", *listen],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        try:
            status = [PROGRAM, "status", "--endpoints", "127.0.0.1:22051", "--json"]
            ready = None
            while ready is None and time.monotonic() - began < 20:
                asked = subprocess.run(status, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
                if asked.returncode == 0 and json.loads(asked.stdout)[0]["ready"]:
                    ready = time.monotonic() - began
            time.sleep(5)
            flushes = lambda: json.loads("".join(run(*status)))[0]["counters"]["flushes"]
            before = flushes()
            time.sleep(10)
            written = flushes() - before
            pages = int(Path(f"/proc/{node.pid}/statm").read_text().split()[1])
        finally:
            node.terminate()
            node.wait()
    return {"ready_s": ready, "rss": pages * os.sysconf("SC_PAGE_SIZE"), "size": size, "flushes": written}


def step_slow():
    """Each flush takes 2 ms longer, ours and etcd's."""
    delay = ["strace", "-f", "--seccomp-bpf", "-qq", "-o", "/dev/null", "-e", "trace=fdatasync"]
    delay += ["-e", "inject=fdatasync:delay_exit=2000"]
    return {
        "ours": bench("pairs", "--clients", "1", "--secs", SECS, wrapper=delay)[0],
        "etcd": peer(clusters.Etcd, ["pairs:1"], wrapper=delay),
    }


STEPS = {
    "pairs": (step_pairs, ROUNDS),
    "renew": (step_renew, ROUNDS),
    "expire": (step_expire, ROUNDS),
    "memory": (step_memory, ROUNDS),
    "snapshot": (step_snapshot, ROUNDS),
    "restart": (step_restart, ROUNDS),
    "many": (step_many, ROUNDS),
    "restart_many": (step_restart_many, 1),
    "failover": (step_failover, 1),
    "steady": (step_steady, 1),
    "open": (step_open, ROUNDS),
    "light": (step_light, ROUNDS),
    "slow": (step_slow, ROUNDS),
}

# ------------------------------------------------------------------------------------------------ the page


class Missing(Exception):
    """Not measured."""


class Results:
    """What was kept."""

    def __init__(self, kept):
        self.kept = kept

    def median(self, step, *path):
        """Of a figure over the rounds of a step."""
        figures = []
        for one in self.kept.get(step, {}).get("rounds", []):
            for part in path:
                one = one.get(part) if isinstance(one, dict) else None
            if one is not None:
                figures.append(one)
        if not figures:
            raise Missing
        return statistics.median(figures)

    def flush(self, step, *path):
        try:
            return f"{self.median(step, *path, 'flush_us'):.0f}/{self.median(step, *path, 'flush3_us'):.0f}"
        except Missing:
            return "-"


def bound_text(kind, bound, unit):
    return "" if bound is None else f"{'≥' if kind == '>=' else '≤'} {bound:g}{unit}"


def keeps(value, kind, bound):
    """Whether the value is within the bound; `None` if there is no value or no bound."""
    if value is None or bound is None:
        return None
    return value >= bound if kind == ">=" else value <= bound


def target_rows(results):
    """Our internal targets, as rows of (what, against, must, aim, measured, meets must, meets aim, flush)."""
    median = results.median
    rows = []

    def row(what, flush, *bounds):
        """Each bound: a name, how to get the value, kind, must, aim, unit."""
        for name, get, kind, must, aim, unit in bounds:
            try:
                value, shown = get()
            except (Missing, ZeroDivisionError):
                value, shown = None, "not measured"
            figure = shown if value is None else f"{shown}{value:,.3g}{unit}" if unit != "×" else f"{shown}{value:.2f}×"
            bounds_shown = [bound_text(kind, number, unit) for number in (must, aim)]
            rows.append((what, name, *bounds_shown, figure, keeps(value, kind, must), keeps(value, kind, aim), flush))
            what = ""

    def figure(*path, scale=1.0):
        return lambda: (median(*path) * scale, "")

    def ratio(above, below):
        """Shows both, and is the quotient."""

        def get():
            a, b = above(), below()
            return a / b, f"{grouped(a)} : {grouped(b)} = "

        return get

    def our_pairs(clients):
        return lambda: median("pairs", "session", str(clients), "per_s")

    def theirs(name, workload, clients):
        return lambda: median("pairs", name, f"{workload}:{clients}")

    for clients, etcd, redis in [
        (1, (1.3, 2), (None, None)),
        (8, (None, None), (None, None)),
        (64, (8, 12), (None, None)),
        (256, (12, 20), (0.6, 1.2)),
        (1024, (18, 35), (1, 2)),
    ]:
        bounds = [("etcd", ratio(our_pairs(clients), theirs("etcd", "pairs", clients)), ">=", *etcd, "×")]
        bounds.append(("Redis, one node", ratio(our_pairs(clients), theirs("redis", "pairs", clients)), ">=", *redis, "×"))
        if clients == 1:
            over = lambda: (
                median("pairs", "session", "1", "p50_us") / 2 - median("pairs", "session", "1", "flush3_us"),
                "",
            )
            bounds.append(("p50 of an operation over the flush of three", over, "<=", None, 250, " µs"))
        row(f"pairs/s, {clients:,} in flight", results.flush("pairs", "session", str(clients)), *bounds)
    unary = ratio(lambda: median("pairs", "unary", "256", "per_s"), theirs("etcd", "pairs", 256))
    row("unary pairs/s, 256 in flight", results.flush("pairs", "unary", "256"), ("etcd", unary, ">=", 2.5, 5, "×"))
    for clients in [64, 1024]:
        ours = lambda clients=clients: median("pairs", "hot", str(clients), "per_s")
        row(
            f"hot lock, {clients:,} waiters, handovers/s",
            results.flush("pairs", "hot", str(clients)),
            ("etcd", ratio(ours, theirs("etcd", "hot", clients)), ">=", 3, 6, "×"),
        )
    hot = lambda clients: lambda: median("pairs", "hot", str(clients), "p50_us")
    row(
        "hot lock, p50 of a handover in µs, 10,000 waiters against 10",
        results.flush("pairs", "hot", "10000"),
        ("", ratio(hot(10000), hot(10)), "<=", 1.2, 1.2, "×"),
    )
    row(
        "renewals of 100,000 sessions, TTL 10 s",
        results.flush("renew", "renew"),
        ("leader, of one core", figure("renew", "renew", "leader_core_percent"), "<=", 25, 15, " %"),
        (
            "pairs/s at 64 beside them, of the rate alone",
            ratio(lambda: median("renew", "renew", "others_per_s"), lambda: median("renew", "alone", "per_s")),
            ">=", 0.6, 0.8, "×",
        ),
    )
    row(
        "100,000 sessions end at once",
        results.flush("expire", "expire"),
        ("all freed after they are due", figure("expire", "expire", "freed_after_ms", scale=1e-3), "<=", 2, 1, " s"),
        (
            "p99 of others in µs, of that alone",
            ratio(lambda: median("expire", "expire", "p99_us"), lambda: median("expire", "alone", "p99_us")),
            "<=", 5, 3, "×",
        ),
    )
    row(
        "memory of a server",
        "",
        ("a held lock of 1,000,000", figure("memory", "held", "rss_bytes_per_lock"), "<=", 350, 200, " B"),
        ("a waiter of 100,000", figure("memory", "waiters", "rss_bytes_per_waiter"), "<=", 300, 150, " B"),
        ("an idle session on a shared stream", figure("memory", "sessions", "rss_bytes_per_session"), "<=", 2048, 1024, " B"),
        (
            "a connection, its stream and session",
            figure("memory", "connections", "rss_bytes_per_connection", scale=1 / 1024),
            "<=", 40, 20, " KiB",
        ),
    )
    row(
        "1,000,000 locks held",
        results.flush("memory", "held"),
        (
            "p99 of a pair in µs, of that at 1,000",
            ratio(lambda: median("memory", "held", "p99_us"), lambda: median("memory", "few", "p99_us")),
            "<=", 1.5, 1.5, "×",
        ),
        ("slowest pair while snapshots are taken and sent", figure("snapshot", "max_us", scale=1e-3), "<=", 100, 50, " ms"),
        ("all nodes killed: until the next grant", figure("restart", "p50_us", scale=1e-6), "<=", 3, 1, " s"),
    )
    row(
        "10,000,000 locks held",
        results.flush("many", "held"),
        (
            "p99 of a pair in µs, of that at 1,000",
            ratio(lambda: median("many", "held", "p99_us"), lambda: median("many", "few", "p99_us")),
            "<=", None, 1.5, "×",
        ),
        ("all nodes killed: until the next grant", figure("restart_many", "p50_us", scale=1e-6), "<=", None, 10, " s"),
    )
    row(
        "leader killed 50 times: longest without a grant",
        results.flush("failover", "failover"),
        ("p50", figure("failover", "failover", "p50_us", scale=1e-6), "<=", 1.2, 0.5, " s"),
        ("p99", figure("failover", "failover", "p99_us", scale=1e-6), "<=", 2.5, 1, " s"),
        ("planned handover", figure("failover", "transfer", "p50_us", scale=1e-3), "<=", 200, 50, " ms"),
        ("elections in 10 minutes at saturation", figure("steady", "elections"), "<=", 0, 0, ""),
    )
    row(
        "disk",
        "",
        ("WAL for an operation, 1,024 in flight", figure("pairs", "session", "1024", "wal_bytes_per_op"), "<=", 300, 150, " B"),
        ("flushes in 10 s without a session", figure("light", "flushes"), "<=", 0, 0, ""),
    )
    row(
        "open loop at 70 % of the peak",
        results.flush("open", "open"),
        (
            "p99 in µs, of p50",
            ratio(lambda: median("open", "open", "p99_us"), lambda: median("open", "open", "p50_us")),
            "<=", 8, 4, "×",
        ),
    )
    row(
        "a single idle node",
        "",
        ("memory", figure("light", "rss", scale=2**-20), "<=", 40, 20, " MiB"),
        ("ready after its start", figure("light", "ready_s", scale=1e3), "<=", 500, 150, " ms"),
        ("stripped binary", figure("light", "size", scale=2**-20), "<=", 30, 15, " MiB"),
    )
    row(
        "each flush 2 ms longer: pairs/s, 1 in flight",
        results.flush("slow", "ours"),
        (
            "etcd under the same delay",
            ratio(lambda: median("slow", "ours", "per_s"), lambda: median("slow", "etcd", "pairs:1")),
            ">=", 1, 1.2, "×",
        ),
    )
    return rows


def print_targets(kept: dict) -> None:
    """Prints which targets are reached. They are for contributors, so RESULTS.md does not show them."""
    print("| what | against | must | aim | measured | reached | fsync in µs, one/three writers |\n|---|---|---|---|---|---|---|")
    reached = {True: {True: "aim", False: "must", None: "must"}, False: {}, None: {True: "aim", False: "no aim", None: ""}}
    for what, name, must, aim, figure, is_must, is_aim, flush in target_rows(Results(kept)):
        verdict = reached[is_must].get(is_aim, "**no**") if is_must is not False else "**no**"
        print(f"| {what} | {name} | {must} | {aim} | {figure} | {verdict} | {flush if what else ''} |")


def render(kept: dict) -> None:
    """Writes RESULTS.md."""
    results = Results(kept)

    def value(*path, scale=1.0, unit=""):
        try:
            return grouped(results.median(*path) * scale) + unit
        except Missing:
            return "-"

    def ms(*path):
        return value(*path, scale=1e-3, unit=" ms")

    def seconds(*path):
        return value(*path, scale=1e-6, unit=" s")

    def latency(*path):
        return [ms(*path, "p50_us"), ms(*path, "p99_us")]

    def load(*path):
        return [value(*path, "per_s"), *latency(*path)]

    # The comparison has the throughput for its own cells.
    latencies = [[f"{count:,}", *latency("pairs", "session", str(count))] for count in COUNTS[:-1]]
    pairs = [
        ["1,024 concurrent callers", *load("pairs", "session", "1024")],
        ["256 concurrent callers, with unary gRPC calls", *load("pairs", "unary", "256")],
        ["1 caller, with 2 ms added to each fsync", *load("slow", "ours")],
    ]
    hot = [[f"{count:,}", *load("pairs", "hot", str(count))] for count in (10, 1024, 10000)]
    failover = [
        ["Leader killed (50 times)", *latency("failover", "failover")],
        ["Planned leadership transfer (10 times)", *latency("failover", "transfer")],
    ]
    scale = [
        ["1,000 locks held", *load("memory", "few")],
        ["1,000,000 locks held", *load("memory", "held")],
        ["1,000,000 locks held, while snapshots are taken and sent", *load("snapshot")],
        ["10,000,000 locks held", *load("many", "held")],
        ["1,000 locks held, in the same runs as the previous row", *load("many", "few")],
    ]
    operations = [
        ["Slowest pair while snapshots of 1,000,000 locks are taken and sent", ms("snapshot", "max_us")],
        ["First grant after killing all servers, with 1,000,000 locks", seconds("restart", "p50_us")],
        ["First grant after killing all servers, with 10,000,000 locks", seconds("restart_many", "p50_us")],
        ["Leader CPU to renew 100,000 sessions with a 10 s TTL", value("renew", "renew", "leader_core_percent", unit="% of one core")],
        ["Releasing all locks when 100,000 sessions expire at once", value("expire", "expire", "freed_after_ms", unit=" ms")],
    ]
    resources = [
        ["Memory per held lock (with 1,000,000 held)", value("memory", "held", "rss_bytes_per_lock", unit=" B")],
        ["Memory per waiter (with 100,000 waiting)", value("memory", "waiters", "rss_bytes_per_waiter", unit=" B")],
        ["Memory per idle session on a shared stream", value("memory", "sessions", "rss_bytes_per_session", unit=" B")],
        [
            "Memory per connection, with its stream and session",
            value("memory", "connections", "rss_bytes_per_connection", scale=2**-10, unit=" KiB"),
        ],
        ["Idle memory usage (single server)", value("light", "rss", scale=2**-20, unit=" MiB")],
        ["Write-ahead log per operation, at a concurrency of 1,024", value("pairs", "session", "1024", "wal_bytes_per_op", unit=" B")],
        ["fsyncs in 10 s without sessions", value("light", "flushes")],
        ["Startup time of a single server", value("light", "ready_s", scale=1e3, unit=" ms")],
        ["Stripped binary", value("light", "size", scale=2**-20, unit=" MiB")],
    ]
    occasions = {}
    for name, step in kept.items():
        occasions.setdefault((step["date"], step["commit"], step["machine"]), []).append(f"{name} ({len(step['rounds'])})")
    runs = [[*occasion, ", ".join(steps)] for occasion, steps in sorted(occasions.items(), reverse=True)]
    rate, p50, p99 = load("open", "open")
    fsync, fsync3 = (value("pairs", "session", "1", name, unit=" µs") for name in ("flush_us", "flush3_us"))
    fleet = page.fleet_section(record.Medians(kept.get(record.FLEET_KEY)))

    PAGE.write_text(f"""\
# Benchmark results

Three RaftLock servers and the load generator share [one machine](#hardware-and-method). The servers use default settings, and fsync every change.
A **pair** is one acquire followed by one confirmed release, and latencies cover both. A dash means not measured.

## Throughput compared with other systems

{page.section(record.Medians(kept.get(record.KEY)))}{page.gateway_section(record.of_gateway(kept))}{fleet}

## Latency

From here on, all callers use the Rust SDK and share one connection, unless noted. Each caller has its own lock.

{table(["Concurrent callers", "p50", "p99"], latencies)}

{table(["Workload", "Pairs/s", "p50", "p99"], pairs)}

At a fixed rate of {rate} pairs/s (70% of the peak measured just before that run), p50 is {p50} and p99 is {p99}.

## Contention

All clients wait for the same lock. Latency is the time from one holder's release to the next holder's grant.

{table(["Waiters", "Handovers/s", "p50", "p99"], hot)}

## Failover

The longest time without a grant, under load. For frozen leaders and slow networks, see [Networking](../docs/operations/networking.md#failover).

{table(["Event", "p50", "p99"], failover)}

Ten minutes at saturation caused {value("steady", "elections")} elections.

## Scale

64 concurrent clients acquire and release their own locks while other locks are held.

{table(["Background", "Pairs/s", "p50", "p99"], scale)}

{table(["Measurement", "Result"], operations)}

## Resource usage per server

{table(["Measurement", "Result"], resources)}

## Hardware and method

Each result is the median of its step's runs, with SQLite's `synchronous=FULL` and link-time optimization, as `cargo install` builds the server.
In the single-client run, a 4 KiB write and fsync took {fsync}, or {fsync3} with three concurrent writers.

{table(["Date", "Commit", "Machine (cores, memory, kernel)", "Steps (runs)"], runs)}

## Running the benchmarks

```sh
raftlock bench pairs --clients 1,8,64,256,1024 --secs 5   # throughput and latency; starts three local servers
benches/compare                                           # the comparison; takes about 20 minutes
benches/compare gateway                                   # only the Redis gateway and etcd; takes about three minutes
benches/compare fleet                                     # many connections, and latency on a cloud network; takes about 12 minutes
benches/compare workloads                                 # everything else; takes over an hour
```

`benches/compare` regenerates this page. Its `--help` says how to install the other systems, and `raftlock bench --help` explains how to
benchmark your own cluster. The [profile](profile.md) shows where CPU time and memory go.
""")
    print(f"wrote {PAGE.relative_to(ROOT)}")


def measure(program: Path, steps: list[str], rounds: int | None, file: Path) -> None:
    """Runs these steps, and replaces their results in `file`."""
    global PROGRAM
    PROGRAM = program
    occasion = record.occasion()
    for name in steps:
        step, default_rounds = STEPS[name]
        measured = []
        for number in range(rounds or default_rounds):
            print(f"{name}, round {number + 1}", file=sys.stderr, flush=True)
            measured.append(step())
        record.save(file, {**occasion, "rounds": measured}, name)
