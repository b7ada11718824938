//! Scripted scenarios: ordinary tests that control real servers in simulated time.
//! `tests/sim/README.md` has an example.
//!
//! The script, its clients and the tasks that it spawns share one simulated host. `tokio::time` is
//! simulated, and advances in steps of 5 ms. The Raft log invariants in `log_checker.rs` are
//! checked throughout.
//!
//! Scenarios are deterministic. Set `SCENARIO_SEED` to a number to vary member IDs and timeouts. A
//! failed scenario prints the server logs, which `RUST_LOG` filters.

mod cluster;
mod load;
mod process;

use std::fmt::Debug;
use std::ops::RangeBounds;
use std::time::Duration;

pub use super::link_faults::DialedLink;
pub use cluster::{Cluster, Server, ServerSettings};
pub use load::Load;
use process::in_own_process;

use super::operator::OPERATOR;
use super::run::TICK;
use super::{Mode, align_task_ids};

/// The timeout for each wait, in simulated time.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The timeout for a whole scenario, in simulated time.
const SCENARIO_MAX: Duration = Duration::from_secs(180);

/// Runs `script` with six servers, `n1` to `n6`, none of which is running yet. Call it once per
/// test, on the test's thread.
///
/// # Panics
/// If the script panics, a log check fails, or a server exits and the script does not call
/// [`Cluster::exit_error`] for it.
pub fn scenario(script: impl AsyncFnOnce(&Cluster) + 'static) {
    in_own_process("script", || {
        let seed = std::env::var("SCENARIO_SEED")
            .map_or(1, |seed| seed.parse().expect("SCENARIO_SEED must be a number"));
        align_task_ids();
        raftlock_server::seed_thread_rng(seed);
        let mut sim = turmoil::Builder::new()
            .rng_seed(seed)
            .tick_duration(TICK)
            .simulation_duration(SCENARIO_MAX)
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(Duration::from_millis(1))
            .tcp_capacity(65_536)
            .build();
        let cluster = Cluster::new(&mut sim, seed);
        let scripted = cluster.clone();
        sim.client(OPERATOR, async move {
            script(&scripted).await;
            Ok(())
        });
        while !sim.step().unwrap_or_else(|error| panic!("{error}; {}", cluster.describe())) {
            cluster.between_steps(&mut sim);
        }
        cluster.check_end();
        // The process exits next. Dropping the servers would only take time.
        std::mem::forget((sim, cluster));
    });
}

/// Runs seeds of a suite as a test, each in its own process. Call it once per test, on the
/// test's thread.
///
/// # Panics
/// If a check of the suite fails.
pub fn run_seeds(mode: Mode, seeds: &[u64]) {
    for seed in seeds {
        in_own_process(&seed.to_string(), || {
            if let Err(failure) = super::run(mode, *seed) {
                panic!("{mode:?}, seed {seed}: {}", failure.what);
            }
        });
    }
}

/// The simulated time since the scenario began.
pub fn now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}

/// Asserts how many simulated milliseconds have passed `since` an earlier [`now`].
#[track_caller]
pub fn assert_elapsed(since: Duration, expected_ms: impl RangeBounds<u128> + Debug) {
    let elapsed_ms = (now() - since).as_millis();
    assert!(expected_ms.contains(&elapsed_ms), "took {elapsed_ms} ms, expected {expected_ms:?}");
}
