//! A whole cluster and its clients in one thread, on simulated time, network and disks: one seed, one run.
//!
//! The servers and the SDK are the product's own code, openraft and SQLite included. The harness replaces their environment:
//! turmoil's network, tokio's paused clock, a disk that loses unsynced data, and random numbers that follow from the seed. The
//! same seed gives the same run, line by line, if tokio's own choices are seeded too: that requires `--cfg tokio_unstable`,
//! which `.cargo/config.toml` sets.
//!
//! ```text
//! plan     what a run is to be like, drawn from its seed
//! conditions  steady latency, fsync time and DNS lookup time, in the liveness mode and the failover script
//! network  dials and lookups under those conditions
//! hosts    nodes on the simulated network, clock and disk
//! clients  what applications do, and what they saw
//! managed_work  work that applications leave to the SDK: `lead` and `once`
//! unary    applications without the SDK, which wait for their locks by unary calls
//! reader   somebody who asks every server who holds what
//! operator somebody who asks for another leader and hangs up, or ends somebody's hold at once
//! probe    a client that measures availability
//! freeze   a process that stands still
//! rights   the rights file of some runs, which changes
//! faults   what goes wrong, and when it is over
//! watch    what must hold of the log and of every node, looked at while it happens
//! run      chaos, calm, quiet; and what is checked at the end
//! liveness the liveness mode: only a majority is healed, and must serve
//! failover the failover script: limits on elections and gaps with default settings
//! placement the placement script: leadership leaves a distant last-resort server, and does not flap
//! deposed  the script for stale reads: late acknowledgements reach a deposed leader during a read
//! scenario tests that script their own servers, faults and clients
//! ```

mod clients;
mod conditions;
mod deposed;
pub mod failover;
mod faults;
mod freeze;
pub(crate) mod hosts;
mod liveness;
mod managed_work;
mod network;
mod operator;
mod placement;
pub mod plan;
mod probe;
mod reader;
mod rights;
pub mod run;
pub mod scenario;
mod unary;
mod watch;

use std::sync::{Mutex, MutexGuard};

pub use plan::Mode;
pub use run::{Outcome, run};

pub fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}

/// Advances tokio's counter of task ids to a multiple of 64. The ids determine the order in which a crashed host's tasks are
/// dropped, and so the order of events at its peers.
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
