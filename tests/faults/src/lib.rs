//! Runs processes of the release binary on a real network and disk, and injects faults: scenarios P1 to P18.
//!
//! Every node and every client is a process in its own network namespace. All their traffic goes through proxies of the
//! harness, which can block, delay and cut each direction. Clients report to the harness what they see, with timestamps of a
//! clock that no fault changes. The harness is the resource that they write to, and records the history. After its faults, each
//! scenario has a calm phase, in which every client gets every lock; then all nodes are killed, and no lock may be lost; then
//! all clients close, and nothing may be left.
//!
//! ```text
//! hosts      hosts: network namespaces, and addresses that lead through the harness
//! links      the proxies, and their weather
//! nodes      processes of the server
//! app        a client process: an application with the real SDK
//! commands   locks that an application takes with commands, without the SDK
//! managed_work  work that an application leaves to the SDK: `lead` and `once`
//! messages   what it tells the harness
//! crowd      the harness's side of it: the resource and the history
//! tools      strace and libfaketime: disks that fail and clocks that lie
//! stage      a scenario from its beginning to the verdict
//! scenarios  what goes wrong
//! ```
//!
//! Half of the scenarios run with TLS and a rights file, and the other half with the next seed.
//!
//! The suite needs root, `ip`, `unshare`, `strace` and libfaketime (`tests/faults/install` installs them), and fails without them.

pub mod app;
mod batches;
mod commands;
mod crowd;
mod hosts;
mod links;
mod managed_work;
mod messages;
mod nodes;
mod scenarios;
mod stage;
mod tools;

use std::path::Path;

use anyhow::{Context, bail, ensure};

pub use hosts::Host;
pub use links::{Links, Weather};
use raftlock_sim::tally::Tally;

/// What clients do to one another, beside all faults.
const COORDINATED: [&str; 7] = [
    "annotations",
    "holders told of their revocation",
    "holds ended at once",
    "holds revoked",
    "leaders who finished",
    "locks found closed",
    "work finished",
];

/// So many scenarios contain all of [`COORDINATED`], also short ones.
const COORDINATED_IN: u64 = 6;

/// Names and meanings of the scenarios.
pub fn scenarios() -> impl Iterator<Item = (&'static str, &'static str)> {
    scenarios::ALL.iter().map(|scenario| (scenario.name, scenario.what))
}

/// Runs the scenarios with these names, or all, each for `scale` of its full length. Prints how each ended.
///
/// # Errors
/// The names of the scenarios that failed, after all have run.
pub fn run(binary: &Path, only: &[String], seed: u64, scale: f64) -> anyhow::Result<Tally> {
    let known = |name: &String| scenarios().any(|(known, _)| known == name);
    ensure!(only.iter().all(known), "there is no such scenario among {only:?}");
    let binary =
        binary.canonicalize().with_context(|| format!("{}: the server's binary", binary.display()))?;
    tools::probe()?;
    hosts::enter()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async {
        let links = Links::open(seed).await?;
        let (mut all, mut failed) = (Tally::default(), Vec::new());
        for (at, scenario) in scenarios::ALL.iter().enumerate() {
            if !only.is_empty() && !only.iter().any(|name| name == scenario.name) {
                continue;
            }
            let began = tokio::time::Instant::now();
            // Half of them, and the others with the next seed. When clocks jump by years, certificates are not valid.
            let has_tls = (at as u64 / 2).wrapping_add(seed).is_multiple_of(2) && scenario.name != "P11";
            let played = scenario.play(&binary, &links, seed, scale, has_tls).await;
            let took = began.elapsed().as_secs();
            match played {
                Ok(tally) => {
                    println!("{:4} {took:>4} s: {}: {tally}", scenario.name, scenario.what);
                    all.merge(&tally);
                    all.add("chaos scenarios", 1);
                    all.add("chaos scenarios with TLS and rights", has_tls.into());
                    all.add("chaos seconds", took);
                }
                Err(error) => {
                    println!("{:4} {took:>4} s: FAILED: {}: {error:#}", scenario.name, scenario.what);
                    failed.push(scenario.name);
                }
            }
        }
        ensure!(
            failed.is_empty(),
            "failed: {}; again: tests/faults/chaos --seed {seed} --only {}",
            failed.join(", "),
            failed.join(",")
        );
        let missing = COORDINATED.iter().find(|what| all.get(what) == 0);
        if let Some(what) = missing.filter(|_| all.get("chaos scenarios") >= COORDINATED_IN) {
            bail!("invalid: {what}: none; {all}");
        }
        Ok(all)
    })
}
