//! Simulates a whole cluster and its clients on one thread, with simulated time, network and disks.
//!
//! The servers and the SDK are the real code, including openraft and SQLite. The harness replaces
//! only their environment, with turmoil's network, tokio's paused clock, a disk that loses unsynced
//! data, and seeded random numbers. The same seed produces exactly the same run, provided that
//! tokio's own random choices are seeded too. That requires `--cfg tokio_unstable`, which
//! `.cargo/config.toml` sets.
//!
//! The environment:
//!
//! - `plan`: the parameters of a run, derived from its seed.
//! - `conditions`: constant network, fsync and DNS latencies.
//! - `slow_disks`: fsyncs of up to 1 s, and recurring stalls.
//! - `network`: dials and DNS lookups with those latencies.
//! - `hosts`: runs servers on the simulated network, clocks and disks.
//! - `acl`: an ACL file that changes during some runs.
//! - `faults`: injects and heals faults.
//! - `freeze`: suspends a client process, as SIGSTOP does.
//!
//! The clients:
//!
//! - `clients`: applications that use the SDK.
//! - `managed_work`: the work that those applications pass to the SDK's `lead` and `once`.
//! - `unary`: applications that make unary gRPC calls without the SDK.
//! - `reader`: reads lock holders from every server.
//! - `operator`: requests leadership transfers and revokes locks.
//! - `probe`: measures availability.
//!
//! The tests and checks:
//!
//! - `run`: drives a run through its phases, and checks the final state.
//! - `log_checker`: checks each log entry that a server applies.
//! - `liveness`: heals only a majority, which must then serve requests.
//! - `failover`: checks failover time and leader stability with default settings.
//! - `placement`: checks that leadership moves away from a server with `--last-resort-leader`, and
//!   does not flap.
//! - `deposed`: checks that late acknowledgements do not make a deposed leader serve a stale read.
//! - `scenario`: support for tests that script their own servers, faults and clients.

mod acl;
mod clients;
mod conditions;
mod deposed;
pub mod failover;
mod faults;
mod freeze;
pub(crate) mod hosts;
mod link_faults;
mod liveness;
mod log_checker;
mod managed_work;
mod network;
mod operator;
mod placement;
pub mod plan;
mod probe;
mod reader;
pub mod run;
pub mod scenario;
mod slow_disks;
mod unary;

use std::sync::{Mutex, MutexGuard};

pub use plan::Mode;
pub use run::{Outcome, run};

pub fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}

/// Advances tokio's task ID counter to a multiple of 64, so that earlier tasks in this process do
/// not affect a run. tokio shards its task list by the low bits of the ID. These bits therefore
/// determine the order in which a crashed host's tasks are dropped, and so the order in which its
/// peers see their connections close.
pub(crate) fn align_task_ids() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    runtime.block_on(async {
        loop {
            let task = tokio::spawn(async {});
            let id: u64 = task.id().to_string().parse().expect("a task id is a number");
            task.await.expect("it does nothing");
            if id.is_multiple_of(64) {
                break;
            }
        }
    });
}
