//! Runs the suites that simulate a whole cluster. Each seed gets its own process, because a failed
//! run may abort, and no run may affect the next one.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use raftlock_sim::world::Mode;

use super::jobs::{bounded, run_parallel};
use super::{Tally, process};

/// Regression seeds, each of which triggers a rare case.
const FIXTURES: &str = include_str!("../../../seeds");

#[derive(clap::Args)]
pub struct Args {
    /// The first seed. If omitted, starts at 1, and `safety` first runs the seeds in
    /// tests/sim/seeds
    #[arg(long)]
    from: Option<u64>,
    /// The number of seeds to run
    #[arg(long, default_value_t = 10)]
    seeds: u64,
    /// The number of seeds to run in parallel
    #[arg(long, default_value_t = 2)]
    jobs: u64,
    /// Writes all events of the run to this file; only with `--seeds 1`
    #[arg(long)]
    trace: Option<PathBuf>,
}

pub fn run(mode: Mode, args: &Args) -> anyhow::Result<Tally> {
    let from = args.from.unwrap_or(1);
    if args.seeds == 1 {
        return one(mode, from, args.trace.as_deref());
    }
    let fixtures =
        if args.from.is_none() && mode == Mode::Healing { fixtures()? } else { Vec::new() };
    let seeds = fixtures.into_iter().chain(from..from.saturating_add(args.seeds));
    let suite = suite(mode);
    check_deterministic(suite, from)?;
    let all = run_parallel(args.jobs, seeds, |seed| {
        let again =
            || format!("seed {seed}; to reproduce: tests/sim/run {suite} --seeds 1 --from {seed}");
        process::run(&[suite, "--seeds", "1", "--from", &seed.to_string()]).with_context(again)
    })?;
    match mode {
        Mode::Healing => covered(&all, args.seeds)?,
        Mode::Liveness => reached(&LIVENESS_COVERED, &all, args.seeds)?,
        Mode::Failover | Mode::Placement | Mode::Deposed => {}
    }
    Ok(all)
}

/// The subcommand that runs a mode.
fn suite(mode: Mode) -> &'static str {
    match mode {
        Mode::Healing => "safety",
        Mode::Liveness => "liveness",
        Mode::Failover => "failover",
        Mode::Placement => "placement",
        Mode::Deposed => "deposed",
    }
}

/// Checks that a seed produces the same run twice. Otherwise a failure could not be reproduced.
fn check_deterministic(suite: &str, seed: u64) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("trace").display().to_string();
    let trace = || {
        process::run(&[suite, "--seeds", "1", "--from", &seed.to_string(), "--trace", &file])?;
        std::fs::read_to_string(&file).with_context(|| file.clone())
    };
    let (first, second) = (trace()?, trace()?);
    if first != second {
        let diverged = first.lines().zip(second.lines()).position(|(one, other)| one != other);
        bail!(
            "seed {seed} produced two different runs, which diverge at line {diverged:?} of their traces"
        );
    }
    Ok(())
}

/// The minimum count of each event per 100 seeds of the `safety` suite. A run proves nothing if its
/// faults never happened (check H11 in `tests/sim/README.md`). Minimums below [`FREQUENT_MIN`]
/// apply only to runs of at least [`RARE_SEEDS`] seeds, because in 100 seeds a rare event may by
/// chance occur half as often as usual.
const COVERED: [(&str, u64); 61] = [
    ("acknowledgements delivered to a deposed leader during a read", 3),
    ("acknowledgements held back", 30),
    ("acquires dropped", 100),
    ("acquires rejected: disk low", 200),
    ("acquires rejected: permission denied", 10),
    ("acquires rejected: rate limit", 20),
    ("acquires without a grant", 100),
    ("annotations", 300),
    ("bridges", 20),
    ("clients frozen", 20),
    ("clients killed", 20),
    ("clients partitioned", 20),
    ("clients that exited right after their work", 10),
    ("delay spikes", 20),
    ("disk errors", 3),
    ("disks low", 50),
    ("disks stalled", 50),
    ("disks wiped", 2),
    ("done marks cleared", 50),
    ("grants", 5_000),
    ("guards lost to a revocation", 80),
    ("guards lost", 20),
    ("holders told of their revocation", 80),
    ("holds revoked immediately", 100),
    ("holds revoked", 200),
    ("kills", 20),
    ("lead calls completed", 200),
    ("leader changes", 100),
    ("leader exits detected", 20),
    ("leaders partitioned with a minority", 20),
    ("leases expired in the calm phase", 100),
    ("links delayed", 20),
    ("locks found marked done", 300),
    ("one-way partitions", 20),
    ("partitions of two", 20),
    ("permissions withdrawn", 3),
    ("power cuts of all servers", 20),
    ("power cuts, long", 20),
    ("power cuts, short", 20),
    ("reads after elections", 40),
    ("reads", 5_000),
    ("runs with fsyncs over 300 ms", 8),
    ("runs with recurring disk stalls", 10),
    ("servers rejecting connections", 20),
    ("servers stalled", 50),
    ("servers stopped", 50),
    ("servers that exited and were replaced", 5),
    ("servers that moved", 50),
    ("slow disks", 50),
    ("snapshots installed", 50),
    ("stale writes rejected", 5),
    ("transfer requests canceled", 100),
    ("unary grants", 200),
    ("unary waits canceled", 20),
    ("unary waits retried", 200),
    ("unknown operations", 1_000),
    ("work done once", 50),
    ("work finished", 50),
    ("work found done", 20),
    ("work marked done after a power cut of all servers", 5),
    ("work that failed", 20),
];

/// The minimum count of each event per 100 seeds of the `liveness` suite.
const LIVENESS_COVERED: [(&str, u64); 16] = [
    ("disks stalled permanently", 5),
    ("grants", 500),
    ("idle periods without appends", 50),
    ("leader changes", 50),
    ("leaders outside the majority", 25),
    ("runs with a slow resolver", 20),
    ("runs with five voters", 35),
    ("runs with fsyncs over 300 ms", 8),
    ("runs with recurring disk stalls", 10),
    ("runs with round trips over 60 ms", 25),
    ("runs with slow fsyncs", 20),
    ("servers frozen permanently", 5),
    ("servers killed permanently", 5),
    ("servers powered off permanently", 5),
    ("servers with links cut permanently", 10),
    ("servers with one link left", 5),
];

const FREQUENT_MIN: u64 = 50;

const RARE_SEEDS: u64 = 500;

/// Checks that every event happened often enough for this number of seeds.
fn covered(all: &Tally, seeds: u64) -> anyhow::Result<()> {
    reached(&COVERED, all, seeds)
}

fn reached(minimums: &[(&str, u64)], all: &Tally, seeds: u64) -> anyhow::Result<()> {
    let hundreds = seeds / 100;
    let mut counted =
        minimums.iter().filter(|(_, least)| *least >= FREQUENT_MIN || seeds >= RARE_SEEDS);
    let missing = counted.find(|(what, least)| all.get(what) < least * hundreds);
    if let Some((what, least)) = missing {
        bail!("H11: invalid: {what}: {}, less than {least} in a hundred seeds", all.get(what));
    }
    Ok(())
}

fn one(mode: Mode, seed: u64, trace: Option<&Path>) -> anyhow::Result<Tally> {
    let suite = suite(mode);
    let keep = |lines: &[String]| match trace {
        Some(file) => {
            std::fs::write(file, lines.join("\n")).with_context(|| file.display().to_string())
        }
        None => Ok(()),
    };
    match bounded(seed, || raftlock_sim::world::run(mode, seed)) {
        Ok(outcome) => {
            keep(&outcome.trace)?;
            Ok(outcome.tally)
        }
        Err(failure) => {
            keep(&failure.trace)?;
            let history = save_history(suite, seed, &failure.history)?;
            bail!(
                "{}; client history: {}; to reproduce with a trace: tests/sim/run {suite} --seeds 1 --from {seed} \
                 --trace FILE",
                failure.what,
                history.display()
            )
        }
    }
}

/// Saves the history for `sim history`.
fn save_history(suite: &str, seed: u64, lines: &str) -> anyhow::Result<PathBuf> {
    let directory = Path::new("target/failed");
    std::fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
    let file = directory.join(format!("{suite}-{seed}.jsonl"));
    std::fs::write(&file, lines).with_context(|| file.display().to_string())?;
    Ok(file)
}

fn fixtures() -> anyhow::Result<Vec<u64>> {
    let lines = FIXTURES.lines().filter(|line| !line.starts_with('#') && !line.trim().is_empty());
    let seed = |line: &str| line.split_whitespace().next().unwrap_or_default().parse();
    lines.map(|line| seed(line).with_context(|| format!("tests/sim/seeds: {line:?}"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_with_too_few_faults_for_its_seed_count_is_invalid() {
        let mut all = Tally::default();
        COVERED.iter().for_each(|(what, least)| all.add(what, 2 * least));
        assert!(covered(&all, 200).is_ok());
        assert!(covered(&all, 300).is_err(), "too few faults for 300 seeds");
        assert!(covered(&Tally::default(), 99).is_ok(), "no minimums apply below 100 seeds");
    }
}
