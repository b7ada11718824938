//! The tiers: which suites run, in which order, for how long.
//!
//! Each step runs this program with other arguments in a separate process: a suite that aborts ends its step, but not the tier.
//! The step writes its counts to a file, and the tier adds them.
//!
//! `chaos` mostly waits for its processes, while the other suites only compute, with results that do not depend on their speed.
//! So the other suites run one after another in parallel with `chaos`, at idle priority.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};

use super::Tally;

/// The tests before a change lands, and the tests before a release.
#[derive(Clone, Copy, Debug, clap::Subcommand)]
pub enum Tier {
    /// Inside `.ci/run`: a part of every suite but `chaos`, which is a stage of its own
    Ci {
        /// Which part. Ten turns in a row have different seeds
        #[arg(long)]
        turn: u64,
    },
    /// Every suite at full length
    Full,
}

/// A suite and its arguments.
type Step = String;

impl Tier {
    fn steps(self) -> Vec<Step> {
        match self {
            Tier::Ci { turn } => {
                // Ten blocks of seeds, all of which `full` has run before: a new seed must not block a change.
                let block = |seeds: u64| format!("--seeds {seeds} --from {}", 1 + seeds * (turn % 10));
                vec![
                    format!("clock {}", block(10_000)),
                    format!("table {}", block(200)),
                    format!("fuzz {}", block(5_000)),
                    format!("schedules {}", block(3_000)),
                    format!("founding {}", block(70)),
                    format!("crash {}", block(4)),
                    // The seeds of tests/fixtures/seeds, and two more.
                    "sim --seeds 2".to_owned(),
                    format!("sim {}", block(100)),
                    format!("liveness {}", block(50)),
                    format!("placement {}", block(4)),
                    // A leader with a low disk whose first leadership transfer fails.
                    "liveness --seeds 1 --from 104".to_owned(),
                    // A leader whose disk stalls while it reaches only one follower.
                    "liveness --seeds 1 --from 200".to_owned(),
                ]
            }
            Tier::Full => [
                "clock --seeds 100000",
                "table --seeds 2000",
                "fuzz --seeds 200000",
                "schedules --seeds 50000",
                "founding --seeds 1000",
                "crash --images 300000",
                "sim --seeds 1500",
                "liveness --seeds 500",
                "failover --seeds 12",
                "placement --seeds 40",
                "deposed --seeds 20",
                "chaos",
                "planted",
            ]
            .map(Step::from)
            .into(),
        }
    }
}

/// Runs all steps of a tier, even after one has failed.
pub fn run(tier: Tier) -> anyhow::Result<Tally> {
    let of_processes = |step: &Step| step.starts_with("chaos");
    let (chaos, computing): (Vec<Step>, Vec<Step>) = tier.steps().into_iter().partition(of_processes);
    let done: Vec<Done> = std::thread::scope(|scope| {
        let beside = scope.spawn(|| {
            run_when_idle()?;
            anyhow::Ok(
                computing
                    .into_iter()
                    .map(|step| follow(step, |words| one_quietly(words)))
                    .collect::<Vec<_>>(),
            )
        });
        let chaos: Vec<Done> = chaos.into_iter().map(|step| follow(step, |words| one(words))).collect();
        anyhow::Ok(beside.join().expect("a step's panics are its own")?.into_iter().chain(chaos).collect())
    })?;
    let mut all = Tally::default();
    done.iter().filter_map(|done| done.tally.as_ref()).for_each(|tally| all.merge(tally));
    let failed: Vec<&str> = done.iter().filter(|done| done.tally.is_none()).map(|done| &*done.name).collect();
    if !failed.is_empty() {
        bail!("{} of {} steps failed: {}", failed.len(), done.len(), failed.join("; "));
    }
    Ok(all)
}

/// Gives this thread, and all processes that it starts from now on, idle priority.
fn run_when_idle() -> anyhow::Result<()> {
    let thread = rustix::thread::gettid().as_raw_nonzero().to_string();
    let done = Command::new("chrt").args(["--idle", "--pid", "0", &thread]).status();
    match done.context("chrt, of util-linux")? {
        status if status.success() => Ok(()),
        status => bail!("chrt ended with {status}"),
    }
}

/// The result of a step. Without a tally it failed.
struct Done {
    name: String,
    tally: Option<Tally>,
}

/// Runs a step and prints its result.
fn follow(name: Step, run: impl FnOnce(&[&str]) -> anyhow::Result<Tally>) -> Done {
    println!("--- {name}");
    let (took, tally) = timed(|| run(&name.split(' ').collect::<Vec<_>>()));
    match &tally {
        Ok(tally) => println!("--- {name}: {:.0} s: {tally}", took.as_secs_f64()),
        Err(error) => println!("--- {name}: {:.0} s: FAILED: {error:#}", took.as_secs_f64()),
    }
    Done { name, tally: tally.ok() }
}

/// Runs this program with other arguments, and returns the tally of its suite.
pub fn one(arguments: &[impl AsRef<str>]) -> anyhow::Result<Tally> {
    let left = Left::new()?;
    let status = again(arguments, &left)?.status().context("this program, started again")?;
    if !status.success() {
        bail!("it ended with {status}");
    }
    left.read()
}

/// The same, but prints the output only if the suite fails.
pub fn one_quietly(arguments: &[impl AsRef<str>]) -> anyhow::Result<Tally> {
    let left = Left::new()?;
    let output = again(arguments, &left)?.output().context("this program, started again")?;
    if !output.status.success() {
        bail!("it ended with {}:\n{}", output.status, String::from_utf8_lossy(&output.stderr));
    }
    left.read()
}

fn again(arguments: &[impl AsRef<str>], left: &Left) -> anyhow::Result<Command> {
    let mut command = Command::new(std::env::current_exe().context("the path of this program")?);
    command.args(arguments.iter().map(AsRef::as_ref)).arg("--tally").arg(&left.0);
    Ok(command)
}

/// The file to which a step writes its counts. It is deleted on drop.
struct Left(PathBuf);

impl Left {
    fn new() -> anyhow::Result<Left> {
        let (file, path) = tempfile::Builder::new().prefix("tally-").tempfile()?.keep()?;
        drop(file);
        Ok(Left(path))
    }

    fn read(&self) -> anyhow::Result<Tally> {
        let text = std::fs::read_to_string(&self.0).context("what the step came to")?;
        Ok(serde_json::from_str(&text)?)
    }
}

impl Drop for Left {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

#[allow(clippy::disallowed_methods, reason = "the harness measures with its own clock")]
fn timed<T>(work: impl FnOnce() -> T) -> (Duration, T) {
    let began = Instant::now();
    let done = work();
    (began.elapsed(), done)
}
