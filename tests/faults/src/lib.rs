//! The chaos suite: runs real server and client processes on a real network and disks, and injects
//! faults. Its scenarios are named P1 to P18.
//!
//! Every server and every client is a process in its own network namespace. All their traffic goes
//! through the harness's proxies, which can block, delay and cut each direction. Clients report
//! what they observe, with timestamps from a clock that no fault affects. The harness records this
//! history, and acts as the fenced resource that the clients write to.
//!
//! After its faults, each scenario has a calm phase, in which every client must acquire every lock.
//! Then all servers are killed and restarted, and no lock may be lost. Finally all clients close,
//! and no session, lock or waiter may remain.
//!
//! ```text
//! hosts         network namespaces, and addresses that route through the harness
//! links         the fault-injecting proxies
//! servers       manages the server processes
//! clients       manages the client processes, the fenced resource and the history
//! app           a client process: an application that uses the real SDK
//! batches       the workload that uses `Batch` calls
//! commands      the workload that uses the CLI
//! managed_work  the workload that uses the SDK's `lead` and `once`
//! messages      the protocol between a client process and the harness
//! tools         disk and clock faults, injected with strace and libfaketime
//! testbed       runs one scenario, from startup to the final checks
//! scenarios     the faults that each scenario injects
//! ```
//!
//! Half of the scenarios run with TLS and an ACL file: one half for odd seeds, and the other half
//! for even seeds.
//!
//! The suite needs root, `ip`, `unshare`, `strace` and libfaketime (`tests/faults/install` installs
//! them), and fails without them.

pub mod app;
mod batches;
mod clients;
mod commands;
mod hosts;
mod links;
mod managed_work;
mod messages;
mod scenarios;
mod servers;
mod testbed;
mod tools;

use std::path::Path;

use anyhow::{Context, bail, ensure};

pub use hosts::Host;
pub use links::{LinkFaults, Links};
use raftlock_sim::tally::Tally;

/// The counters of the client features that a run must exercise. Each must be nonzero at the end.
const REQUIRED_FEATURES: [&str; 7] = [
    "annotations",
    "holders told of their revocation",
    "holds revoked immediately",
    "holds revoked",
    "lead calls completed",
    "locks found marked done",
    "work finished",
];

/// A run with at least this many scenarios, however short, must exercise all of
/// [`REQUIRED_FEATURES`].
const SCENARIOS_FOR_ALL_FEATURES: u64 = 6;

/// The names and descriptions of the scenarios.
pub fn scenarios() -> impl Iterator<Item = (&'static str, &'static str)> {
    scenarios::ALL.iter().map(|scenario| (scenario.name, scenario.what))
}

/// Runs the scenarios named in `only` (all, if it is empty), each for `scale` times its full
/// duration, and prints the results.
///
/// # Errors
/// The names of the scenarios that failed, after all have run.
pub fn run(binary: &Path, only: &[String], seed: u64, scale: f64) -> anyhow::Result<Tally> {
    let known = |name: &String| scenarios().any(|(known, _)| known == name);
    ensure!(only.iter().all(known), "there is no such scenario among {only:?}");
    let binary = binary
        .canonicalize()
        .with_context(|| format!("{}: the server's binary", binary.display()))?;
    tools::probe()?;
    hosts::enter()?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async {
        let links = Links::open(seed).await?;
        let (mut all, mut failed) = (Tally::default(), Vec::new());
        for (at, scenario) in scenarios::ALL.iter().enumerate() {
            if !only.is_empty() && !only.iter().any(|name| name == scenario.name) {
                continue;
            }
            let began = tokio::time::Instant::now();
            // The seed selects which half of the scenarios use TLS. P11 never does, because its
            // clock jumps invalidate the certificates.
            let has_tls =
                (at as u64 / 2).wrapping_add(seed).is_multiple_of(2) && scenario.name != "P11";
            let played = scenario.play(&binary, &links, seed, scale, has_tls).await;
            let took = began.elapsed().as_secs();
            match played {
                Ok(tally) => {
                    println!("{:4} {took:>4} s: {}: {tally}", scenario.name, scenario.what);
                    all.merge(&tally);
                    all.add("chaos scenarios", 1);
                    all.add("chaos scenarios with TLS and ACLs", has_tls.into());
                    all.add("chaos seconds", took);
                }
                Err(error) => {
                    println!(
                        "{:4} {took:>4} s: FAILED: {}: {error:#}",
                        scenario.name, scenario.what
                    );
                    failed.push(scenario.name);
                }
            }
        }
        ensure!(
            failed.is_empty(),
            "failed: {}; to rerun: tests/faults/chaos --seed {seed} --only {}",
            failed.join(", "),
            failed.join(",")
        );
        let missing = REQUIRED_FEATURES.iter().find(|what| all.get(what) == 0);
        if let Some(what) =
            missing.filter(|_| all.get("chaos scenarios") >= SCENARIOS_FOR_ALL_FEATURES)
        {
            bail!("invalid: {what}: none; {all}");
        }
        Ok(all)
    })
}
