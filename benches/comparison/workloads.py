"""`benches/compare workloads`: measures RaftLock's latency, failover and scale."""

# This module predates the type checks.
# mypy: ignore-errors

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from . import record
from .processes import ROOT

PROGRAM = ROOT / "target/release/raftlock"
#: The step that RESULTS.md shows. The others only record their raw results.
SUMMARY = "summary"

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


# ------------------------------------------------------------------------------------------------ steps


def by_clients(rows):
    return {str(row["clients"]): row for row in rows}


def step_summary():
    sequential, loaded = bench("pairs", "--clients", "1,256", "--secs", 2)
    return {
        "sequential": sequential,
        "loaded": loaded,
        "failover": bench("failover", "--kills", "7")[0],
        "transfer": bench("transfer", "--kills", "3")[0],
        "restart": step_restart(),
        "held": bench("held", "--clients", "1000000", "--secs", 1)[0],
        "connections": bench("connections", "--clients", "4000", "--secs", 1)[0],
    }


def step_pairs():
    return {
        "session": by_clients(bench("pairs", "--clients", ",".join(map(str, COUNTS)), "--secs", SECS)),
        "unary": by_clients(bench("pairs", "--clients", "256", "--secs", SECS, "--api", "unary")),
        "hot": by_clients(bench("hot", "--clients", "10,64,1024,10000", "--secs", SECS)),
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
    """Each flush takes 2 ms longer."""
    delay = ["strace", "-f", "--seccomp-bpf", "-qq", "-o", "/dev/null", "-e", "trace=fdatasync"]
    delay += ["-e", "inject=fdatasync:delay_exit=2000"]
    return bench("pairs", "--clients", "1", "--secs", SECS, wrapper=delay)[0]


STEPS = {
    SUMMARY: (step_summary, 3),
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
            print(json.dumps(measured[-1]), flush=True)
        record.save(file, {**occasion, "rounds": measured}, name)
